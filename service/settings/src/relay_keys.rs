//! The text of `[relay] key_file`: on each line a key, and perhaps the name of its site. `#` begins
//! a comment. Pure.
//!
//! While the file has a wrong line, the earlier keys stay in use. A file without keys revokes all
//! sites.

use std::collections::HashSet;

use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_service::secret::{Secret, is_key};

#[derive(Debug, Clone)]
pub struct RelayKey {
    /// The authority is derived from this.
    pub secret: Secret,
    /// Sent in plain text.
    pub id: String,
    pub site: Option<HostId>,
}

impl RelayKey {
    /// A key that no other host has.
    pub fn random() -> Self {
        Self {
            secret: Secret::new(format!("relay {:x?}", rand::random::<[u8; 32]>())),
            id: "darner-none".to_owned(),
            site: None,
        }
    }
}

/// The error follows the file's name in a sentence, and quotes nothing.
pub fn parse(text: &str) -> Result<Vec<RelayKey>, String> {
    let (mut keys, mut ids) = (Vec::new(), HashSet::new());
    for (number, line) in (1_u32..).zip(text.lines()) {
        let mut words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        let Some(digits) = words.next() else {
            continue;
        };
        if !is_key(digits) {
            return Err(format!(
                "does not begin line {number} with 64 hexadecimal digits, as `openssl rand -hex 32` prints"
            ));
        }
        let site = match words.next().map(str::parse::<HostId>).transpose() {
            // Names are shown in metrics, so a second key must not pass for one.
            Ok(site)
                if words.next().is_none()
                    && !site.as_ref().is_some_and(|it| is_key(it.as_str())) =>
            {
                site
            }
            _ => {
                return Err(format!(
                    "has more in line {number} than a key and one name of letters, digits, '.', '-' and '_'"
                ));
            }
        };
        let digits = digits.to_ascii_lowercase();
        let hash = Digest::sha256(format!("relay key id {digits}").as_bytes()).hex();
        let id = format!("darner-{}", &hash[..16]);
        // Otherwise the removal of one line would not shut out its site.
        if !ids.insert(id.clone()) {
            return Err(format!("repeats a key in line {number}"));
        }
        let secret = Secret::new(format!("relay {digits}"));
        keys.push(RelayKey { secret, id, site });
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> String {
        format!(
            "# shops\r\n{}\r\n\r\n {}\tship-1 # at sea",
            "a".repeat(64),
            "B".repeat(64)
        )
    }

    #[test]
    fn keys_may_have_names_and_comments() {
        let sites = parse(&file()).unwrap().into_iter().map(|key| key.site);
        assert_eq!(Vec::from_iter(sites), [None, "ship-1".parse().ok()]);
        let [b, c] = ["b", "c"].map(|digit| digit.repeat(64));
        for line in [
            format!("ship {c}"),
            format!("{c} two words"),
            format!("{c} {b}"),
            format!("{c} a/b"),
            b,
        ] {
            let error = parse(&format!("{}\n{line}", file())).unwrap_err();
            assert!(
                error.contains("line 5") && !error.contains("ccc"),
                "{error}"
            );
        }
    }

    #[test]
    fn mutated_files_give_only_keys_that_they_contain() {
        darner_mutate::each("relay-keys", &[file().as_bytes()], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            for key in parse(&text).unwrap_or_default() {
                let digits = key.secret.reveal().strip_prefix("relay ").unwrap();
                assert!(digits.len() == 64 && text.to_ascii_lowercase().contains(digits));
            }
        });
    }
}
