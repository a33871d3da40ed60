//! The parts of a page that `live` replaces when they change.

use maud::{Html, html};

/// The value of the parameter `parts` that asks for a service's overview as well as its header.
pub(crate) const OVERVIEW: &str = "overview";

/// A live-updated part of a page: the ID of its HTML element, and its content.
pub(crate) type Part = (&'static str, Html);

/// Wraps a part in the element whose content later live updates replace.
pub(crate) fn region((id, content): Part) -> Html {
    html! { div id=(id) data-part { (content) } }
}
