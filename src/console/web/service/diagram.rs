//! The diagram of a service's nodes, as SVG.
//!
//! Invariant: whatever the diagram shows is also available as text, for screen readers.

use maud::{Html, html};

use pontoon_control::model::Node;

/// Draws the clients, the primary and the nodes that replicate from it. Draws nothing if there is
/// no primary.
pub(super) fn cluster(nodes: &[Node]) -> Html {
    let Some(primary) = nodes.iter().find(|n| n.role == "primary") else {
        return html! {};
    };

    let others: Vec<&Node> = nodes.iter().filter(|n| n.id != primary.id).collect();
    let rows = others.len().max(1) as f64;
    let height = rows * 56.0 + 8.0;
    let middle = height / 2.0;

    let mut words = format!("Clients connect to node {}, the primary.", primary.id);
    for other in &others {
        let how = if other.answers {
            "replicates from the primary"
        } else {
            "is unreachable"
        };
        words.push_str(&format!(" Node {}, {}, {how}.", other.id, other.role));
    }

    let block = |x: f64, y: f64, title: &str, under: &str, class: &str| {
        html! {
            rect.(class) x=(x) y=(y - 22.0) width="120" height="44" rx="8" {}
            text x=(x + 60.0) y=(y - 2.0) { (title) }
            text.small x=(x + 60.0) y=(y + 14.0) { (under) }
        }
    };

    html! {
        svg.cluster viewBox={ "0 0 460 " (height) } role="img" aria-label=(words) {
            @for (i, other) in others.iter().enumerate() {
                @let y = i as f64 * 56.0 + 32.0;
                path.(if other.answers { "link" } else { "cut" })
                    d={ "M 290 " (middle) " C 315 " (middle) ", 310 " (y) ", 335 " (y) } {}
                @let class = if other.answers { "standby" } else { "bad" };
                (block(335.0, y, &format!("Node {}", other.id), &other.role, class))
            }
            path.link d={ "M 122 " (middle) " L 168 " (middle) } {}
            (block(2.0, middle, "Clients", "one URI", "plain"))
            (block(169.0, middle, &format!("Node {}", primary.id), "primary", "primary"))
        }
    }
}
