//! Reads the token and the arguments from a URL.
//!
//! Invariant: the token never becomes an argument, which errors and the slow log would show.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Returns the bearer token of the `Authorization` header, or else the parameter `_token`.
pub fn token<'a>(authorization: Option<&'a [u8]>, query: &'a str) -> Option<Cow<'a, [u8]>> {
    const SCHEME: &[u8] = b"bearer ";

    if let Some(header) = authorization
        && let Some((scheme, token)) = header.split_at_checked(SCHEME.len())
        && scheme.eq_ignore_ascii_case(SCHEME)
    {
        return Some(Cow::Borrowed(token.trim_ascii()));
    }

    // A plus sign is kept, because people paste passwords in base64 without escaping them.
    let (_, token) = parameters(query).find(|(name, _)| is_token(name))?;
    Some(decode(token))
}

/// Returns an argument for each segment of a path without its leading slash.
pub(crate) fn path_arguments(path: &str) -> Vec<Cow<'_, [u8]>> {
    path.split('/').map(decode).collect()
}

/// Returns the arguments in a query string: `EX=100&NX` stands for `EX 100 NX`.
pub(crate) fn query_arguments(query: &str) -> impl Iterator<Item = Vec<u8>> {
    parameters(query)
        .filter(|(name, _)| !is_token(name))
        .flat_map(|(name, value)| [name, value])
        .filter(|text| !text.is_empty())
        .map(|text| decode(&text.replace('+', " ")).into_owned())
}

fn parameters(query: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.split('&');
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn is_token(name: &str) -> bool {
    decode(name).eq_ignore_ascii_case(b"_token")
}

fn decode(text: &str) -> Cow<'_, [u8]> {
    percent_decode_str(text).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_comes_from_the_header_or_else_the_query() {
        for (header, query, expected) in [
            (Some("Bearer a:b"), "_token=c", Some("a:b")),
            (Some("bEARER  a%20"), "", Some("a%20")),
            (Some("Basic YTpi"), "EX=1&_token=a%3Ab+c=", Some("a:b+c=")),
            (Some("Bearer"), "", None),
            (None, "token=a", None),
        ] {
            let found = token(header.map(str::as_bytes), query);
            assert_eq!(found.as_deref(), expected.map(str::as_bytes), "{header:?}");
        }
    }
}
