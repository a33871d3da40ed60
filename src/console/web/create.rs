//! The form that creates a service.

use axum::extract::Form;
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_controller::operations::CreateOptions;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::Runtime;
use pontoon_console_provisioning::names::checked_name;
use pontoon_control::http;
use pontoon_control::model::{Create, Role, Service};
use pontoon_control::shards::{SHARDS_MAX, checked_count};
use pontoon_control::workload::Workload;

use super::forms::{AtField, FieldError, FormState};
use super::layout::{Fields, PageResult, csrf_field, error_response, field, page};
use super::notice::redirect_with_notice;
use super::plans::{Picker, Place};
use super::tabs::Tab;
use super::user::SessionUser;

const VERSION_SETTING: &str = "reported-version";
/// The offered versions and their labels. A new service reports the first by itself.
const VERSIONS: [(&str, &str); 3] = [
    ("7.4.0", "7.4 (default)"),
    ("8.4.0", "8.4: HGETEX, DELEX, FT.HYBRID"),
    ("8.8.0", "8.8: also INCREX, XNACK"),
];

pub(crate) async fn show(caller: SessionUser) -> PageResult {
    let allowed = caller.operations.may(Role::Operator);
    allowed.map_err(|e| error_response(Some(&caller), &e))?;
    Ok(render(&caller, &FormState::default()))
}

fn render(caller: &SessionUser, form: &FormState) -> Response {
    let places = Place::all(caller.console());
    let ids: Vec<String> = places.iter().map(Place::id).collect();
    let chosen = input::find(form.value("place", ""), ids.iter().map(String::as_str));
    let chosen = chosen
        .or(ids.first().map(String::as_str))
        .unwrap_or_default();
    let cloud = chosen.split('/').next().unwrap_or_default();
    let clouds = caller.console().catalog().clouds.iter();
    let clouds = clouds.map(|cloud| (&cloud.id, &cloud.name));
    let mut cloud = form.select("cloud", "cloud", "Cloud", clouds).value(cloud);
    if places.iter().any(|place| place.runtime == Runtime::Local) {
        cloud = cloud.hint(
            "On this machine, nodes run as local processes without CPU limits. The cloud and \
             region are only a label.",
        );
    }
    // The page's script hides the regions of the other clouds.
    let regions = ids.iter().zip(places.iter().map(Place::label));
    let region = form.select("place", "place", "Region", regions);

    let body = html! {
        a.back href="/" { "← Services" }
        h1 { "Create a service" }
        p.hint {
            "To follow a service on another console, "
            a href="/new/standby" { "create a standby from an invitation" } "."
        }
        form method="post" action="/new" {
            (csrf_field(caller))
            div.card {
                div.fields {
                    (form.input("name", "name", "Name").required().placeholder("For example, sessions")
                        .hint("Up to 60 characters. You can change the name and the plan later."))
                    (cloud)
                    (region)
                }
            }
            div.card {
                (workloads(form))
                (form.checkbox("tiered", "tiered", "Keep rarely used values on disk (data tiering)")
                    .hint("The service stores up to four times its memory in data. This pays for \
                           values of about 1 KiB or more, if most of them are rarely read."))
                @if caller.console().services.has_disk_key() {
                    (form.checkbox("encrypted-disks", "encrypted_disks", "Encrypt the disks")
                        .hint("Uses the disk key of the console, or of a Kubernetes region. You \
                               can change this later."))
                }
                (form.checkbox("http", http::SETTING, "Also serve Redis over HTTP")
                    .hint("For serverless and edge functions that use Upstash's SDKs."))
                div.fields {
                    (form.select("shards", "shards", "Shards", (1..=SHARDS_MAX).map(|n| (n, n)))
                        .hint("Each shard has the plan's nodes and memory. You can change the \
                               number later."))
                    (form.select("version", VERSION_SETTING, "Reported Redis version", VERSIONS)
                        .hint("The commands are always the same, but libraries such as coredis \
                               and redisvl use newer ones only with version 8. Some of Redis 8's \
                               types, such as time series, are missing."))
                }
            }
            div.card { (Picker::for_new(caller.console(), chosen).render(form)) }
            div.actions {
                button { "Create" }
                a.button.plain href="/" { "Cancel" }
            }
        }
    };
    form.respond(page("Create a service", Some(caller), &body).into_response())
}

fn workloads(form: &FormState) -> Html {
    let chosen = parse_workload(form.value("workload", "")).unwrap_or_default();

    html! {
        fieldset.workloads {
            legend { "Workload" }
            (form.error_at("workload"))
            div.tiers {
                @for workload in Workload::ALL { (workload_card(workload, workload == chosen)) }
            }
            p.hint {
                "This sets durability and maxmemory-policy, which you can change later under "
                "Advanced settings."
            }
        }
    }
}

fn workload_card(workload: Workload, is_chosen: bool) -> Html {
    let [purpose, writes, when_full] = match workload {
        Workload::Database => [
            "Jobs, locks, sessions and other data that you must keep",
            "Synchronous: on disk before the reply",
            "Writes are refused",
        ],
        Workload::Cache => [
            "Data that you can compute again",
            "Asynchronous: faster, but a crash can lose the last 100 ms",
            "Rarely used keys are evicted",
        ],
    };

    html! {
        label.tier {
            span {
                input type="radio" name="workload" value=(workload.name()) checked[is_chosen];
                strong { (workload.title()) }
            }
            span { small { "For " } (purpose) }
            span { small { "Writes " } (writes) }
            span { small { "When memory is full " } (when_full) }
        }
    }
}

fn parse_workload(text: &str) -> Result<Workload, String> {
    match text {
        "" => Ok(Workload::default()),
        text => text.to_string().try_into(),
    }
}

pub(crate) async fn submit(caller: SessionUser, Form(fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    match create(&caller, &fields) {
        Ok(service) => {
            let result = format!("{} was created.", service.name);
            Ok(redirect_with_notice(
                &Tab::Overview.path(&service.id),
                &result,
            ))
        }
        Err(error) => {
            let form = error.into_form(&fields);
            Ok(render(
                &caller,
                &form.map_err(|e| error_response(Some(&caller), &e))?,
            ))
        }
    }
}

fn create(caller: &SessionUser, fields: &Fields) -> Result<Service, FieldError> {
    caller.operations.may(Role::Operator)?;
    // `create_with` repeats these checks, but its errors do not say which form field is at fault.
    let name = checked_name(field(fields, "name")).at("name")?;
    let place = input::trim(field(fields, "place"));
    let (cloud, region) = match place.split_once('/') {
        Some(parts) => parts,
        None if place.is_empty() => ("", ""),
        None => {
            let message = format!("invalid location {place:?}; choose one from the list");
            return Err(FieldError("place", Error::Invalid(message)));
        }
    };
    let chosen_cloud = field(fields, "cloud");
    if !chosen_cloud.is_empty() && !input::same(chosen_cloud, cloud) {
        let message =
            format!("the region {place} is in another cloud; choose one of {chosen_cloud}");
        return Err(FieldError("place", Error::Invalid(message)));
    }
    caller
        .console()
        .catalog()
        .located(cloud, region)
        .at("place")?;
    let workload = parse_workload(field(fields, "workload")).at("workload")?;
    let shards = Some(field(fields, "shards")).filter(|text| !input::trim(text).is_empty());
    let shards = shards.map(input::number).transpose().at("shards")?;
    shards.map(checked_count).transpose().at("shards")?;

    let request = Create {
        name,
        cloud: cloud.into(),
        region: region.into(),
        plan: field(fields, "plan").into(),
    };
    let options = CreateOptions {
        workload,
        is_tiered: field(fields, "tiered") == "yes",
        is_encrypted: Some(field(fields, "encrypted_disks") == "yes"),
        shards,
        settings: initial_settings(fields)?,
        ..CreateOptions::default()
    };
    caller.operations.create_with(&request, &options).at("plan")
}

/// Returns the chosen settings. It leaves out defaults, because an older release may lack them.
fn initial_settings(fields: &Fields) -> Result<Vec<(String, String)>, FieldError> {
    let mut settings = Vec::new();
    if field(fields, http::SETTING) == "yes" {
        settings.push((http::SETTING.into(), "yes".into()));
    }

    let versions = VERSIONS.map(|(version, _)| version);
    let chosen = input::trim(field(fields, VERSION_SETTING));
    if !chosen.is_empty() && chosen != versions[0] {
        let chosen = input::choice("version", chosen, &versions).at(VERSION_SETTING)?;
        settings.push((VERSION_SETTING.into(), chosen.into()));
    }
    Ok(settings)
}
