//! The web console's router and its top-level pages: service list, new service and events.
//!
//! Pages are rendered on the server and work without JavaScript. With JavaScript, the parts that
//! change are pushed to the browser whenever they do.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Form, State};
use axum::response::{Html, IntoResponse, Redirect};
use axum::routing::{get, post};
use maud::{Markup, html};

use pontoon_control::model::{Create, Overview};

use super::layout::{
    Answer, Fields, badge, event_list_of, failed, field, file, page, refused, token,
};
use super::user::SessionUser;
use super::{inside, members, service, sign_in};
use crate::catalog::{Catalog, Cloud, Plan, Region};
use crate::operations::Operations;
use crate::{Console, Error};

type Shared = State<Arc<Console>>;

/// All pages.
pub fn router() -> Router<Arc<Console>> {
    Router::new()
        .route("/", get(list))
        .route("/live", get(service::live_list))
        .route("/sign-in", get(sign_in::show).post(sign_in::enter))
        .route("/sign-out", post(sign_in::leave))
        .route("/new", get(new).post(create))
        .route("/services/{id}", get(service::show).post(service::act))
        .route("/services/{id}/live", get(service::live))
        .route(
            "/services/{id}/settings",
            get(inside::settings_page).post(inside::set_one),
        )
        .route(
            "/services/{id}/users",
            get(inside::users_page).post(inside::change_users),
        )
        .route("/services/{id}/slow", get(inside::slow_page))
        .route("/services/{id}/clients", get(inside::clients_page))
        .route(
            "/services/{id}/data",
            get(inside::data_page).post(inside::act_on_data),
        )
        .route("/services/{id}/logs", get(inside::logs_page))
        .route("/events", get(events))
        .route("/events/live", get(service::live_events))
        .route("/members", get(members::show).post(members::act))
        .route(
            "/style.css",
            get(|| file("text/css", include_str!("style.css"))),
        )
        .route(
            "/live.js",
            get(|| file("text/javascript", include_str!("live.js"))),
        )
}

async fn list(person: SessionUser, State(console): Shared) -> Answer {
    let all = person
        .desk
        .overviews()
        .map_err(|e| failed(Some(&person), &e))?;
    let body = html! {
        div.head {
            h1 { "Services" }
            a.button href="/new" { "Create a service" }
        }
        div #now data-live="/live" { (rows(&console, &all)) }
    };
    Ok(page("Services", Some(&person), &body).into_response())
}

/// The services: the part of their page that changes.
pub fn rows(console: &Console, all: &[Overview]) -> Markup {
    let plan = |id: &str| {
        console
            .catalog()
            .plan(id)
            .map_or(id.to_string(), |p| p.name.clone())
    };
    html! {
        @if all.is_empty() {
            div.card.empty {
                p { "No services yet." }
                p.hint { "A service is a Redis 7.2-compatible database on one to three nodes." }
            }
        }
        ul.services {
            @for seen in all {
                li.card {
                    a href={ "/services/" (seen.service.id) } { (seen.service.name) }
                    (badge(seen.health))
                    p.hint {
                        (plan(&seen.service.plan)) " · " (place(console, seen)) " · port " (seen.service.port)
                    }
                }
            }
        }
    }
}

/// Where a service is, for people.
pub fn place(console: &Console, seen: &Overview) -> String {
    let service = &seen.service;
    match console.catalog().region(&service.cloud, &service.region) {
        Some((cloud, region)) => format!("{}, {}", cloud.name, region.name),
        None if service.region.is_empty() => "this machine".into(),
        None => format!("{}, {}", service.cloud, service.region),
    }
}

async fn new(person: SessionUser, State(console): Shared) -> Html<String> {
    let catalog = console.catalog();
    let is_real = |cloud: &Cloud, region: &Region| {
        region.engines.is_some() || console.kubernetes.has_region(&cloud.id, &region.id)
    };
    let mut clouds = catalog.clouds.iter();
    let has_containers = clouds.any(|c| c.regions.iter().any(|r| is_real(c, r)));
    let body = html! {
        h1 { "Create a service" }
        form method="post" action="/new" {
            (token(&person))
            div.card {
                label for="name" { "Name" }
                input #name name="name" required maxlength="60" placeholder="sessions" autocomplete="off";
                label for="place" { "Cloud and region" }
                select #place name="place" {
                    @for cloud in &catalog.clouds {
                        optgroup label=(cloud.name) {
                            @for region in &cloud.regions {
                                option value={ (cloud.id) "/" (region.id) } { (cloud.name) ", " (region.name) }
                            }
                        }
                    }
                }
                @if let Some(hint) = labels(catalog, is_real) { p.hint { (hint) } }
            }
            fieldset {
                legend { "Plan" }
                div.plans {
                    @for (i, plan) in catalog.plans.iter().enumerate() {
                        label.card.plan {
                            input type="radio" name="plan" value=(plan.id) checked[i + 1 == catalog.plans.len()];
                            strong { (plan.name) }
                            span { (plan.nodes) }
                            span { (plan.memory_mib) " MiB per node" }
                            @if has_containers && plan.cpu_percent > 0 {
                                span { (plan.cpu_percent) "% of one CPU" }
                            }
                            @if plan.disk_mib > 0 { span { (plan.disk_mib / 1024) " GiB of disk" } }
                            span { "Backups: " (plan.history) }
                            (prices(catalog, plan))
                        }
                    }
                }
            }
            button { "Create" }
        }
    };
    page("Create a service", Some(&person), &body)
}

/// Says which regions are only labels. `is_real` selects those with Docker hosts or Kubernetes.
fn labels(catalog: &Catalog, is_real: impl Fn(&Cloud, &Region) -> bool) -> Option<String> {
    let (mut boxed, mut has_labels) = (Vec::new(), false);
    for cloud in &catalog.clouds {
        for region in &cloud.regions {
            if is_real(cloud, region) {
                boxed.push(format!("{}, {}", cloud.name, region.name));
            } else {
                has_labels = true;
            }
        }
    }
    let which = if boxed.is_empty() {
        "Services".to_string()
    } else {
        format!("Services outside {}", boxed.join("; "))
    };
    has_labels.then(|| {
        format!("{which} run as processes on this machine; their cloud and region are only labels.")
    })
}

/// What a plan costs, and where it costs something else. The page's script leaves the one that is for the chosen region.
fn prices(catalog: &Catalog, plan: &Plan) -> Markup {
    html! {
        span.price { (plan.price) }
        @for cloud in &catalog.clouds {
            @for region in &cloud.regions {
                @let price = plan.price_in(cloud, region);
                @if price != plan.price {
                    span.price data-place={ (cloud.id) "/" (region.id) } { (cloud.name) ", " (region.name) ": " (price) }
                }
            }
        }
    }
}

async fn create(person: SessionUser, Form(fields): Form<Fields>) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let (cloud, region) = field(&fields, "place").split_once('/').unwrap_or_default();
    let wish = Create {
        name: field(&fields, "name").into(),
        cloud: cloud.into(),
        region: region.into(),
        plan: field(&fields, "plan").into(),
    };
    let made = person
        .desk
        .create(&wish)
        .map_err(|e| refused(Some(&person), &e, "/new"))?;
    Ok(Redirect::to(&format!("/services/{}", made.id)).into_response())
}

async fn events(person: SessionUser) -> Answer {
    let all = newest(&person.desk).map_err(|e| failed(Some(&person), &e))?;
    let body = html! {
        h1 { "Events" }
        section.card {
            div #events data-live="/events/live" { (all) }
        }
    };
    Ok(page("Events", Some(&person), &body).into_response())
}

/// The newest events of all services: the part of their page that changes.
pub fn newest(desk: &Operations) -> Result<Markup, Error> {
    let all = desk.overviews()?;
    let whose = |id: &str| match all.iter().find(|seen| seen.service.id == id) {
        Some(seen) => html! { a href={ "/services/" (id) } { (seen.service.name) } ": " },
        // It was deleted since.
        None => html! { (id) ": " },
    };
    Ok(event_list_of(&desk.events(None, 200)?, whose))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cloud_that_is_a_label_is_said_to_be_one() {
        let mut catalog = Catalog::open(std::path::Path::new("no such file"), None).unwrap();
        let labels = |catalog: &Catalog| labels(catalog, |_, region| region.engines.is_some());
        let all = labels(&catalog).unwrap();
        assert!(all.starts_with("Services run as processes"), "{all}");
        let engines = std::path::PathBuf::from("engines.toml");
        catalog.clouds[0].regions[1].engines = Some(engines.clone());
        let others = labels(&catalog).unwrap();
        assert!(
            others.contains("outside AWS, EU (Frankfurt) run"),
            "{others}"
        );
        for region in catalog.clouds.iter_mut().flat_map(|c| &mut c.regions) {
            region.engines = Some(engines.clone());
        }
        assert_eq!(labels(&catalog), None);
    }

    #[test]
    fn a_plan_says_where_it_costs_something_else() {
        let mut catalog = Catalog::open(std::path::Path::new("no such file"), None).unwrap();
        let shown = |catalog: &Catalog| prices(catalog, &catalog.plans[3]).into_string();
        let everywhere = r#"<span class="price">$90 / month</span>"#;
        assert_eq!(shown(&catalog), everywhere);
        let there = &mut catalog.clouds[0].regions[1].prices;
        there.insert("premium".into(), "$99 / month".into());
        let both = shown(&catalog);
        assert!(both.starts_with(everywhere), "{both}");
        assert!(both.contains(r#"data-place="aws/eu-central-1""#), "{both}");
        assert!(both.contains("AWS, EU (Frankfurt): $99 / month"), "{both}");
        assert_eq!(both.matches("<span").count(), 2, "{both}");
    }
}
