//! The path of the Members page, and the fields of its forms and queries.

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_control::model::Role;

use crate::layout::{Fields, field};

/// The path of the Members page.
pub(super) const PATH: &str = "/members";

/// Parses the field `role` of a form or query on the Members page.
pub(super) fn role_of(fields: &Fields) -> Result<Role, Error> {
    let name = input::choice("role", field(fields, "role"), &Role::ALL.map(Role::name));
    let parsed = name.map_err(Error::Invalid)?.parse::<Role>();
    parsed.map_err(|error| Error::Invalid(error.to_string()))
}
