//! Finds what a user changed in the settings form, and keeps it for a refused save.
//!
//! The form sends each setting's original value in a hidden field, so the console keeps no state
//! for an open page.
//!
//! Invariant: an edited setting keeps its original value across refusals until the user has been
//! shown a newer one, so that an unrelated error cannot hide a conflict.

use pontoon_console_controller::operations::settings::save::{
    Edit, Reason, Refusal, SaveRequest, is_same_value,
};
use pontoon_console_service_admin::settings::labels::{
    GROUPS, MAINTENANCE_DAY, MAINTENANCE_HOUR, RELEASE, SERVICE_NAME,
};

use super::controls;
use crate::forms::FormState;
use crate::layout::{Fields, field};

/// The check box that accepts an allow-list without the user's own address.
pub(super) const CONFIRM: &str = "confirm";
/// The check box that starts an upgrade without waiting for the maintenance window.
pub(super) const UPGRADE_NOW: &str = "upgrade-now";

/// The name of the hidden field with a setting's original value.
pub(super) fn original_field(name: &str) -> String {
    format!("was.{name}")
}

/// The unsaved part of the form. All other settings are shown with their current values.
#[derive(Default)]
pub(super) struct Draft {
    /// The submitted fields of the edited settings.
    pub fields: Fields,
    pub refusals: Vec<Refusal>,
}

impl Draft {
    /// Reads a submitted form. The request contains only the settings that the user changed.
    pub(super) fn read(sent: &Fields) -> (Draft, SaveRequest) {
        let mut request = SaveRequest {
            upgrade_now: controls::is_checked(sent, UPGRADE_NOW),
            ..SaveRequest::default()
        };
        let mut kept = vec![CONFIRM.to_string(), UPGRADE_NOW.to_string()];

        for &(name, _) in GROUPS.iter().flat_map(|group| &group.settings) {
            let Some(original) = sent.get(&original_field(name)) else {
                continue;
            };
            let starts_upgrade = name == RELEASE && request.upgrade_now;
            match controls::read(name, original, sent) {
                Ok(value) if is_same_value(name, &value, original) && !starts_upgrade => continue,
                Ok(value) => request.edits.push(Edit {
                    name,
                    value,
                    expected: Some(original.clone()),
                }),
                Err(refusals) => request.unparsed.extend(refusals),
            }
            kept.push(original_field(name));
            kept.extend(controls::fill(name, original).into_keys());
        }

        let mut draft = Draft::default();
        for name in kept {
            let value = field(sent, &name).to_string();
            draft.fields.insert(name, value);
        }
        (draft, request)
    }

    /// Reads a post of one setting, which has no original value.
    pub(super) fn single(name: &'static str, value: &str) -> (Draft, SaveRequest) {
        let draft = Draft {
            fields: controls::fill(name, value),
            refusals: Vec::new(),
        };
        let mut request = SaveRequest::default();
        request.edits.push(Edit {
            name,
            value: value.into(),
            expected: None,
        });
        (draft, request)
    }

    /// Converts a refused `rename`, `upgrade` or `window` action that was posted to the service.
    pub(super) fn of_action(state: &FormState) -> Draft {
        let mut draft = Draft::default();
        for (sent_as, name) in [
            ("name", SERVICE_NAME),
            ("release", RELEASE),
            ("day", MAINTENANCE_DAY),
            ("hour", MAINTENANCE_HOUR),
        ] {
            let value = state.value(sent_as, "");
            if !value.is_empty() {
                draft.fields.insert(name.into(), value.into());
            }
            if let Some(message) = state.message_at(sent_as) {
                let reason = Reason::Invalid(message.into());
                draft.refusals.push(Refusal { name, reason });
            }
        }
        draft
    }

    /// Why the field `name` was refused.
    pub(super) fn reason(&self, name: &str) -> Option<&Reason> {
        let refusal = self.refusals.iter().find(|refusal| refusal.name == name)?;
        Some(&refusal.reason)
    }

    /// The value that the next save expects to replace, if the setting was edited.
    pub(super) fn original(&self, name: &str) -> Option<&String> {
        match self.reason(name) {
            Some(Reason::Stale { current, .. }) => Some(current),
            _ => self.fields.get(&original_field(name)),
        }
    }
}
