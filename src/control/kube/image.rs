//! Image references. A version is a tag, a digest, or `TAG@DIGEST`.

/// Builds an image reference from a repository and a version (a tag, a digest or `TAG@DIGEST`).
pub fn join(repository: &str, version: &str) -> String {
    let separator = if version.starts_with("sha256:") {
        '@'
    } else {
        ':'
    };
    format!("{repository}{separator}{version}")
}

/// Splits an image reference into its repository and version. Returns `None` if it has no valid
/// version. The port in `host:5000/name` is not mistaken for a tag.
pub fn split(image: &str) -> Option<(&str, &str)> {
    if let Some((_, digest)) = image.split_once('@') {
        let hex = digest.strip_prefix("sha256:")?;
        if hex.len() != 64 || !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
    }

    let name_at = image.rfind('/').unwrap_or(0);
    let end = name_at + image[name_at..].find([':', '@'])?;
    let version = &image[end + 1..];
    (!version.is_empty()).then(|| (&image[..end], version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_version_round_trips() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for version in ["1", &digest, &format!("1@{digest}")] {
            let image = join("host:5000/pontoon", version);
            assert_eq!(split(&image), Some(("host:5000/pontoon", version)));
        }
    }
}
