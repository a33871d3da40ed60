//! Formats plans and locations for display, and renders the plan picker of the create and resize
//! forms.
//!
//! Invariant: a service that runs as local processes is never shown with a price, or as being in a
//! cloud. Its cloud and region appear only as a label.

use maud::{Html, html};

use pontoon_console_controller::Console;
use pontoon_console_provisioning::catalog::{Cloud, Plan, Region, Runtime};
use pontoon_control::model::{Overview, Service};

use super::forms::FormState;
use super::layout::{bytes, capitalized, count};

const THIS_MACHINE: &str = "This machine";

/// The display name of a service's plan.
pub(crate) fn name<'a>(console: &'a Console, service: &'a Service) -> &'a str {
    let plan = console.catalog().plan(&service.plan);
    plan.map_or(service.plan.as_str(), |plan| plan.name.as_str())
}

pub(crate) fn mib(mebibytes: u64) -> String {
    bytes(mebibytes.saturating_mul(1 << 20))
}

pub(crate) fn failover(plan: &Plan) -> &'static str {
    if plan.has_failover() {
        "Automatic"
    } else {
        "None"
    }
}

/// Describes where a service runs.
pub(crate) fn location(console: &Console, overview: &Overview) -> String {
    let service = &overview.service;
    if console.services.runtime_of(overview) == Runtime::Local {
        return THIS_MACHINE.into();
    }
    match console.catalog().region(&service.cloud, &service.region) {
        Some((cloud, region)) => format!("{}, {}", cloud.name, region.name),
        None if service.region.is_empty() => "Docker hosts".into(),
        None => format!("{}, {}", service.cloud, service.region),
    }
}

/// Like [`location`], but adds the cloud and region that a local service is labeled with.
pub(crate) fn location_with_label(console: &Console, overview: &Overview) -> String {
    let service = &overview.service;
    if console.services.runtime_of(overview) == Runtime::Local && !service.region.is_empty() {
        return labeled(&format!("{}/{}", service.cloud, service.region));
    }
    location(console, overview)
}

fn labeled(place: &str) -> String {
    format!("{THIS_MACHINE} (label: {place})")
}

/// A region in which a service can be created.
pub(crate) struct Place<'a> {
    cloud: &'a Cloud,
    region: &'a Region,
    pub runtime: Runtime,
}

impl<'a> Place<'a> {
    /// All regions, in the catalog's order.
    pub(crate) fn all(console: &'a Console) -> Vec<Place<'a>> {
        let places = console.catalog().places().map(|(cloud, region)| Place {
            cloud,
            region,
            runtime: console.services.runtime(&cloud.id, &region.id),
        });
        places.collect()
    }

    /// The value of the create form's field `place`.
    pub(crate) fn id(&self) -> String {
        format!("{}/{}", self.cloud.id, self.region.id)
    }

    pub(crate) fn label(&self) -> String {
        match self.runtime {
            Runtime::Local => labeled(&self.id()),
            _ => format!("{} ({})", self.region.name, self.id()),
        }
    }
}

/// The form control for choosing a plan. It shows the tiers side by side with the sizes of each,
/// and submits the field `plan`.
pub(crate) struct Picker<'a> {
    console: &'a Console,
    /// The regions for which each plan's price or unavailability is rendered. The page's script
    /// shows only those of the selected region.
    places: Vec<Place<'a>>,
    chosen_place: String,
    /// The plan of the service that is being resized.
    current: Option<&'a str>,
}

impl<'a> Picker<'a> {
    pub(crate) fn for_new(console: &'a Console, chosen_place: &str) -> Picker<'a> {
        Picker {
            console,
            places: Place::all(console),
            chosen_place: chosen_place.into(),
            current: None,
        }
    }

    pub(crate) fn for_service(console: &'a Console, overview: &'a Overview) -> Picker<'a> {
        let service = &overview.service;
        let found = console.catalog().region(&service.cloud, &service.region);
        let place = found.map(|(cloud, region)| Place {
            cloud,
            region,
            runtime: console.services.runtime_of(overview),
        });
        Picker {
            console,
            chosen_place: place.as_ref().map(Place::id).unwrap_or_default(),
            places: place.into_iter().collect(),
            current: Some(&service.plan),
        }
    }

    pub(crate) fn render(&self, form: &FormState) -> Html {
        let catalog = self.console.catalog();
        let tiers = catalog.tiers();
        let wanted = [form.value("plan", ""), self.current.unwrap_or_default()];
        let chosen = wanted.into_iter().find_map(|id| catalog.chosen(id).ok());
        let chosen = chosen.or(tiers.last().map(|sizes| sizes[0]));
        let is_chosen = |plan: &Plan| chosen.is_some_and(|chosen| chosen.id == plan.id);
        let has_chosen = |sizes: &[&Plan]| sizes.iter().any(|plan| is_chosen(plan));
        let is_invalid = form.message_at("plan").is_some();
        html! {
            div.picker data-keep-memory[self.current.is_some()] {
                fieldset {
                    legend { "Tier" }
                    div.tiers { @for sizes in &tiers { (tier(sizes, has_chosen(sizes))) } }
                }
                @for sizes in &tiers {
                    fieldset.sizes.chosen[has_chosen(sizes)] data-tier=(sizes[0].tier().name()) {
                        legend { "Size of each " (sizes[0].name) " node" }
                        @if has_chosen(sizes) { (form.error_at("plan")) }
                        @for plan in sizes {
                            (self.size(plan, is_chosen(plan), is_chosen(plan) && is_invalid))
                        }
                    }
                }
            }
        }
    }

    fn size(&self, plan: &Plan, is_chosen: bool, is_at_fault: bool) -> Html {
        let cpus = plan.cpu_percent as f64 / 100.0;
        html! {
            label.size {
                input type="radio" name="plan" value=(plan.id) data-memory=(plan.memory_mib)
                    checked[is_chosen] autofocus[is_at_fault];
                strong {
                    (plan.name)
                    @if self.current == Some(plan.id.as_str()) { " " span.badge { "current" } }
                }
                span.specs {
                    span { (mib(plan.memory_mib.into())) " memory" }
                    @if plan.cpu_percent > 0 {
                        span { (cpus) (if cpus > 1.0 { " CPUs" } else { " CPU" }) }
                    }
                    @if plan.disk_mib > 0 { span { (mib(plan.disk_mib)) " disk" } }
                    span { (count(plan.max_connections())) " connections" }
                    span { (self.offers(plan)) }
                }
            }
        }
    }

    /// Renders the price of a plan in each region, or a note that the plan is not available there.
    fn offers(&self, plan: &Plan) -> Html {
        html! {
            // `check_size` measures the host, so call it once for each run of consecutive regions
            // with the same runtime.
            @for places in self.places.chunk_by(|a, b| a.runtime == b.runtime) {
                @let is_local = places[0].runtime == Runtime::Local;
                @let refusal = self.console.services.check_size(plan, places[0].runtime).err();
                @for place in places {
                    @let id = place.id();
                    @let is_hidden = id != self.chosen_place;
                    @if let Some(reason) = &refusal {
                        span.unfit data-place=(id) hidden[is_hidden] title=(reason.to_string()) {
                            @if is_local { "Too large for this machine" } @else { "Not available" }
                        }
                    } @else if !is_local {
                        span.price data-place=(id) hidden[is_hidden] {
                            (plan.price_in(place.cloud, place.region))
                        }
                    }
                }
            }
        }
    }
}

/// Renders a tier's card. `sizes` are the tier's plans, smallest first.
fn tier(sizes: &[&Plan], is_chosen: bool) -> Html {
    let smallest = sizes[0];
    let largest = sizes[sizes.len() - 1];
    let least = smallest.max_connections();
    let most = largest.max_connections();

    html! {
        label.tier {
            span {
                input type="radio" name="tier" value=(smallest.tier().name()) checked[is_chosen];
                strong { (smallest.name) }
            }
            span { small { "Nodes " } (capitalized(&smallest.nodes)) }
            span { small { "Failover " } (failover(smallest)) }
            span { small { "Backup history " } (capitalized(&smallest.history)) }
            span {
                small { "Connection limit " }
                (count(least)) @if most > least { " to " (count(most)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_console_controller::testing::console;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn prices_and_clouds_are_shown_only_where_they_are_real() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        let cloud = &console.catalog().clouds[0];
        let mut region = cloud.regions[1].clone();
        region.prices.insert("premium".into(), "$99 / month".into());
        let mut picker = Picker::for_new(&console, "aws/us-east-1");
        let local = picker.render(&FormState::default()).into_string();
        assert!(
            local.contains(r#"value="premium-16""#) && !local.contains('$'),
            "{local}"
        );
        assert_eq!(
            picker.places[0].label(),
            "This machine (label: aws/us-east-1)"
        );

        let place = Place {
            cloud,
            region: &region,
            runtime: Runtime::Docker,
        };
        assert_eq!(place.label(), "EU (Frankfurt) (aws/eu-central-1)");
        picker.places = vec![place];
        let premium = console.catalog().plan("premium").unwrap();
        let elsewhere = picker.offers(premium).into_string();
        assert!(elsewhere.contains(" hidden>$99 / month"), "{elsewhere}");
        picker.chosen_place = picker.places[0].id();
        let there = picker.offers(premium).into_string();
        assert!(
            there.contains(r#""aws/eu-central-1">$99 / month"#),
            "{there}"
        );
    }
}
