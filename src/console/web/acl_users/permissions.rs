//! Shows a user's permissions, and the forms that create a limited user and edit any user.
//!
//! Invariant: an edit form carries the version of the permissions shown above it, so a stale tab
//! cannot overwrite a change that its user has not seen.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::users::access::Access;
use pontoon_console_service_admin::users::permissions::{List, Permissions};
use pontoon_console_service_admin::users::{Preset, User, UserDurability};

use crate::forms::FormState;
use crate::layout::{Fields, csrf_field, field};
use crate::tabs::{Tab, tab_page};
use crate::user::SessionUser;

/// Reads the lists of a submitted form.
pub(super) fn submitted(fields: &Fields) -> Access {
    Access::Limited(Permissions::from_fn(|list| {
        let is_separator = |c: char| c.is_whitespace() || (c == ',' && list.has_commands());
        let entries = field(fields, list.name()).split(is_separator);
        entries
            .filter(|entry| !entry.is_empty())
            .map(String::from)
            .collect()
    }))
}

/// Describes what a user may do.
pub(super) fn summary(user: &User) -> Html {
    html! {
        @match Access::of(user) {
            Some(Access::Preset(preset)) => { div { (preset_label(preset)) } }
            Some(Access::Limited(permissions)) => {
                @for list in List::ALL {
                    @let entries = permissions.entries(list).join(" ");
                    @if !entries.is_empty() { div { (label(list)) ": " code { (entries) } } }
                }
            }
            None => { div { "Custom rules: " code { (user.rules) } } }
        }
        @for flag in user.rules.split(' ') {
            @if flag == "off" { span.badge.warn { "Disabled" } }
            @if flag == "nopass" { span.badge.bad { "No password" } }
        }
    }
}

/// Renders the page that creates a limited user.
pub(super) fn new_page(
    caller: &SessionUser,
    id: &str,
    form: &FormState,
) -> Result<Response, Error> {
    caller.operations.may_manage_users(id)?;

    let path = Tab::Users.path(id);
    let body = html! {
        (form.alert())
        form.card method="post" action=(path) {
            (csrf_field(caller))
            h2 { "New limited user" }
            (form.input("user-name", "name", "Name").required())
            (list_fields(form, &Permissions::initial()))
            (durability_field(form))
            (no_password_field(form))
            div.actions {
                button name="action" value="add-limited" { "Create user" }
                a.button.plain href=(path) { "Cancel" }
            }
        }
    };
    Ok(form.respond(tab_page(caller, id, Tab::Users, &body)?))
}

/// Renders the page that changes a user's permissions.
pub(super) async fn edit_page(
    caller: &SessionUser,
    id: &str,
    name: &str,
    state: &FormState,
) -> Result<Response, Error> {
    caller.operations.may_manage_users(id)?;
    let user = match caller.operations.service_user(id, name).await {
        // A refused form keeps its input even if the primary is unreachable.
        Err(error) if !state.is_refused() => return Err(error),
        user => user.ok(),
    };

    let access = user.as_ref().and_then(Access::of);
    let is_custom = user.is_some() && access.is_none();
    let version = user.as_ref().map(Access::version);
    let (preset, permissions) = match access {
        Some(Access::Preset(preset)) => (preset, Permissions::initial()),
        Some(Access::Limited(permissions)) => (Preset::ReadOnly, permissions),
        None => (Preset::ReadOnly, Permissions::initial()),
    };

    let path = Tab::Users.path(id);
    let form = |action: &str, button: &str, content: Html| {
        let replace_id = format!("{action}-replace");
        html! {
            form.card method="post" action=(path) {
                (csrf_field(caller))
                input type="hidden" name="name" value=(name);
                input type="hidden" name="version"
                    value=(version.as_deref().unwrap_or(state.value("version", "")));
                (content)
                @if is_custom {
                    (state.of(action)
                        .checkbox(&replace_id, "replace_rules", "Replace all the custom rules")
                        .required())
                }
                div.actions {
                    button name="action" value=(action) { (button) }
                    a.button.plain href=(path) { "Cancel" }
                }
            }
        }
    };
    let limits = html! {
        h2 { "Limit by key, command and channel" }
        (list_fields(state.of("set-limits"), &permissions))
    };
    let presets = html! {
        h2 { "Use a preset" }
        (preset_field(state.of("set-preset"), preset))
    };

    let body = html! {
        (state.alert())
        section.card {
            h2 { "Permissions of " (name) }
            @if let Some(user) = &user { (summary(user)) }
            p.hint {
                "A change applies at once, also to open connections. The password and the "
                "durability stay the same."
            }
        }
        (form("set-limits", "Save permissions", limits))
        (form("set-preset", "Apply preset", presets))
    };
    Ok(state.respond(tab_page(caller, id, Tab::Users, &body)?))
}

fn list_fields(form: &FormState, permissions: &Permissions) -> Html {
    html! {
        @for list in List::ALL {
            (form.input(list.name(), list.name(), label(list))
                .value(permissions.entries(list).join(" "))
                .hint(hint(list)))
        }
        p.notice.warning {
            "Key patterns protect values, not names. SCAN, RANDOMKEY, KEYS and CLIENT TRACKING "
            "reveal the names of all keys. To prevent that, deny "
            code { "scan randomkey client|tracking" } "."
        }
    }
}

fn label(list: List) -> &'static str {
    match list {
        List::Keys => "Keys to read and write",
        List::ReadKeys => "Keys to read only",
        List::WriteKeys => "Keys to write only",
        List::Channels => "Channels",
        List::Allow => "Allowed commands",
        List::Deny => "Denied commands",
    }
}

fn hint(list: List) -> &'static str {
    match list {
        List::Keys => "Patterns separated by spaces, such as cart:* session:*. Use * for all keys.",
        List::ReadKeys => "The user cannot change or delete these keys.",
        List::WriteKeys => "The user can change and delete these keys, but cannot read them.",
        List::Channels => "Patterns of the channels to publish and subscribe to. Empty means none.",
        List::Allow => {
            "Commands, or categories such as @all, @read, @write, @hash, @pubsub and @scripting. \
             Dangerous commands, such as FLUSHALL and KEYS, are allowed only if you name them. \
             The commands that drivers need to connect are included."
        }
        List::Deny => "Such as del, script|load or @blocking. A command overrides its category.",
    }
}

pub(super) fn preset_field(form: &FormState, initial: Preset) -> Html {
    let presets = Preset::ALL.map(|preset| (preset.name(), preset_label(preset)));
    html! {
        (form.select("preset", "preset", "Permissions", presets)
            .value(initial.name())
            .hint("A preset applies to all keys."))
    }
}

pub(super) fn durability_field(form: &FormState) -> Html {
    let modes = UserDurability::ALL.map(|mode| (mode.name(), durability_label(mode)));
    html! {
        (form.select("durability", "durability", "Durability", modes)
            .hint("Async writes are faster, but a crash can lose the last ones. Use sync for \
                   locks and queues. Eviction applies to both modes."))
    }
}

pub(super) fn no_password_field(form: &FormState) -> Html {
    let label = "Sign in only with certificates and tokens";
    html! { (form.checkbox("without-password", "without_password", label)) }
}

fn preset_label(preset: Preset) -> &'static str {
    match preset {
        Preset::All => "All commands",
        Preset::NoDangerous => "All but dangerous commands",
        Preset::ReadOnly => "Read only",
    }
}

pub(super) fn durability_label(durability: UserDurability) -> &'static str {
    match durability {
        UserDurability::Default => "Service default",
        UserDurability::Sync => "Sync",
        UserDurability::Async => "Async",
    }
}
