//! The URLs of the Data tab: which database, key and element a page is about.
//!
//! Invariant: the name of an existing key or element is passed in the URL's query, as `key` or
//! `element`. A name that is not UTF-8 or has control characters is passed as `key_hex` or
//! `element_hex`. A plain form field cannot carry the name, because browsers rewrite its line
//! breaks.

use maud::{Html, html};
use url::form_urlencoded::Serializer;

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::blob::Blob;
use pontoon_console_service_admin::browser::keys::DataType;

use crate::layout::{Fields, field};

/// Decodes a key name, element name or prefix that was sent either as `text` or as `hex`. `what` is
/// the query parameter's name, for error messages. Returns `None` if neither was sent, and fails if
/// both were.
pub(super) fn named(
    what: &str,
    text: Option<String>,
    hex: Option<String>,
) -> Result<Option<Blob>, Error> {
    match (text, hex) {
        (Some(_), Some(_)) => Err(Error::Invalid(format!(
            "both {what} and {what}_hex were given; use one of them"
        ))),
        (None, Some(digits)) => {
            let bytes = Blob::from_hex(&digits);
            bytes
                .map(Some)
                .map_err(|e| Error::Invalid(format!("{what}_hex: {e}")))
        }
        (text, None) => Ok(text.map(|text| Blob(text.into_bytes()))),
    }
}

/// Returns the key, or an error if the request named none.
pub(super) fn required_key(key: Option<Blob>) -> Result<Blob, Error> {
    key.ok_or_else(|| Error::Invalid("no key was named; add the parameter key or key_hex".into()))
}

/// Parses a numeric query parameter or form field. A missing or empty one is 0.
pub(super) fn number<T: TryFrom<u64>>(fields: &Fields, name: &str) -> Result<T, Error> {
    let text = input::trim(field(fields, name));
    let number = if text.is_empty() {
        Ok(0)
    } else {
        input::number(text)
    };
    let number = number.ok().and_then(|number| T::try_from(number).ok());
    number.ok_or_else(|| {
        let what = if name == "db" { "database" } else { name };
        Error::Invalid(format!(
            "invalid {what} {text:?}; use a whole number, starting at 0"
        ))
    })
}

/// Parses the data type in a query parameter or form field, if there is one.
pub(super) fn data_type(fields: &Fields, name: &str) -> Result<Option<DataType>, Error> {
    let text = field(fields, name).trim();
    let parsed = (!text.is_empty()).then(|| text.parse::<DataType>());
    parsed.transpose().map_err(|_| {
        let names = DataType::ALL.map(DataType::name).join(", ");
        Error::Invalid(format!("unknown type {text:?}; expected one of {names}"))
    })
}

/// Identifies what a page of the Data tab shows: a database, a key, one element of a key, or an
/// index.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Address {
    pub service: String,
    pub db: u32,
    /// The current search pattern, kept so that links back to the key list repeat the search.
    pub pattern: String,
    /// The type that the key list is limited to, kept for the same reason.
    pub type_filter: Option<DataType>,
    pub key: Option<Blob>,
    pub element: Option<Blob>,
    pub index: Option<Blob>,
}

impl Address {
    /// Returns the address of the key list of a service's database `db`.
    pub(super) fn of_database(service: &str, db: u32) -> Address {
        Address {
            service: service.into(),
            db,
            ..Address::default()
        }
    }

    /// Parses the address from a page's query parameters.
    pub(super) fn parse(service: &str, query: &Fields) -> Result<Address, Error> {
        let name = |what: &str| {
            let hex = query.get(&format!("{what}_hex"));
            named(what, query.get(what).cloned(), hex.cloned())
        };
        Ok(Address {
            service: service.into(),
            db: number(query, "db")?,
            pattern: field(query, "pattern").into(),
            type_filter: data_type(query, "type")?,
            key: name("key")?,
            element: name("element")?,
            index: name("index")?,
        })
    }

    /// Returns the key, or an error if this address has none.
    pub(super) fn key(&self) -> Result<Blob, Error> {
        required_key(self.key.clone())
    }

    /// Returns the address of `key` in the same database, or of the key list if `key` is `None`.
    pub(super) fn with_key(&self, key: Option<&Blob>) -> Address {
        Address {
            key: key.cloned(),
            element: None,
            index: None,
            ..self.clone()
        }
    }

    /// Returns the address of `element` in the same key, or of the key if `element` is `None`.
    pub(super) fn with_element(&self, element: Option<&Blob>) -> Address {
        Address {
            element: element.cloned(),
            ..self.clone()
        }
    }

    /// Returns the URL path of a page of the Data tab. `page` is a suffix such as `/edit`.
    pub(super) fn path(&self, page: &str) -> String {
        format!("/services/{}/data{page}", self.service)
    }

    fn parameters(&self) -> Vec<(String, String)> {
        let mut all = vec![("db".to_string(), self.db.to_string())];
        if !self.pattern.is_empty() {
            all.push(("pattern".into(), self.pattern.clone()));
        }
        if let Some(kind) = self.type_filter {
            all.push(("type".into(), kind.name().into()));
        }

        let names = [
            ("key", &self.key),
            ("element", &self.element),
            ("index", &self.index),
        ];
        for (what, name) in names {
            // Hex-encode names with control characters: these parameters are also sent as hidden
            // form fields, in which browsers rewrite line breaks.
            let is_plain = |text: &&str| !text.contains(char::is_control);
            all.extend(name.as_ref().map(|name| {
                match std::str::from_utf8(&name.0).ok().filter(is_plain) {
                    Some(text) => (what.to_string(), text.to_string()),
                    None => (format!("{what}_hex"), hex::encode(&name.0)),
                }
            }));
        }
        all
    }

    /// Builds the URL of `page` for this address, with the non-empty parameters of `more`.
    pub(super) fn url(&self, page: &str, more: &[(&str, &str)]) -> String {
        let mut query = Serializer::new(String::new());
        query.extend_pairs(self.parameters());
        query.extend_pairs(more.iter().filter(|(_, value)| !value.is_empty()));
        format!("{}?{}", self.path(page), query.finish())
    }

    /// Renders this address as the hidden fields of a GET form.
    pub(super) fn hidden_fields(&self) -> Html {
        html! {
            @for (name, value) in self.parameters() {
                input type="hidden" name=(name) value=(value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_its_link() {
        for name in [
            &b""[..],
            b"a b+&=%41#",
            b"\xff\0",
            b"\r\n",
            "é\\".as_bytes(),
        ] {
            let address = Address {
                service: "s-1".into(),
                db: 3,
                pattern: "a*".into(),
                type_filter: Some(DataType::Json),
                key: Some(Blob(name.to_vec())),
                element: Some(Blob(name.to_vec())),
                index: Some(Blob(name.to_vec())),
            };
            let url = address.url("", &[]);
            let query = url.strip_prefix("/services/s-1/data?").unwrap();
            let query = url::form_urlencoded::parse(query.as_bytes());
            let parsed = Address::parse("s-1", &query.into_owned().collect());
            assert_eq!(parsed.unwrap(), address);
        }
    }
}
