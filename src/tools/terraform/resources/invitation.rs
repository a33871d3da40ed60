//! The resource `pontoon_standby_invitation`, with which another console creates a standby.
//!
//! Invariant: an invitation exists for as long as its service does, even after it was used or the
//! pair has ended. A new one would replace the service that was created from the old one.

use std::collections::BTreeSet;

use anyhow::bail;
use reqwest::Method;
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;

use super::run::Run;
use super::{Resource, Warning, pair, power, service_id, status};
use crate::api::Api;
use crate::schema::{Attribute, Type};
use crate::value::text;

/// The services for which this run has created an invitation. If such a resource succeeds another
/// one, Terraform may delete the old one afterwards.
static INVITING: Mutex<BTreeSet<String>> = Mutex::const_new(BTreeSet::new());

pub(super) struct Invitation;

#[async_trait::async_trait]
impl Resource for Invitation {
    fn name(&self) -> &'static str {
        "pontoon_standby_invitation"
    }

    fn about(&self) -> &'static str {
        "An invitation for one standby of a service, on another console."
    }

    fn attributes(&self) -> Vec<Attribute> {
        let output = |name, about| Attribute::new(name, Type::Text, about).output();
        vec![
            output("id", "The ID of the service."),
            service_id(),
            output("invitation", "The standby's standby_invitation.").sensitive(),
        ]
    }

    fn identify(&self, _: &str) -> anyhow::Result<Json> {
        bail!("an invitation cannot be imported, because the console does not return it again")
    }

    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>> {
        let overview = status::overview(api, text(&state["service_id"])).await?;
        let overview = overview.filter(|overview| !status::is_being_deleted(overview));
        Ok(overview.map(|_| json!({})))
    }

    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>> {
        let service = text(&state["service_id"]).to_string();
        INVITING.lock().await.insert(service.clone());
        let inviting = async {
            status::available(api, &service).await?;
            let path = ["services", &service, "standby", "invitation"];
            let request = api.request(Method::POST, &path, None);
            state["invitation"] = status::send(api, &service, request).await?["invitation"].take();
            state["id"] = json!(service);
            Ok(())
        };
        power::while_on(api, &service, inviting).await?;
        Ok(None)
    }

    /// The only argument is permanent.
    async fn update(&self, _: &Api, _: &Json, _: &mut Json) -> anyhow::Result<()> {
        Ok(())
    }

    /// Revokes an unused invitation, or detaches the source if its standby is gone, which the other
    /// console cannot do. A pair that is still in use outlives its invitation.
    async fn delete(&self, api: &Api, state: &Json, run: &Run) -> anyhow::Result<()> {
        let service = text(&state["service_id"]);
        let inviting = INVITING.lock().await;
        let overview = status::overview(api, service).await?;
        let Some(overview) = overview.filter(|o| !status::is_being_deleted(o)) else {
            return Ok(());
        };

        let pair = &overview["standby"];
        let is_abandoned = pair["role"] == "source" && run.destroys(text(&state["invitation"]));
        if (pair.is_null() || is_abandoned) && !inviting.contains(service) {
            pair::detach(api, service).await?;
        }
        Ok(())
    }
}
