//! The `Link` header of paged lists (RFC 8288), as registries and model hubs send it.

/// The target of the first link with the relation `next`, or with no relation. Some registries
/// leave out the angle brackets, and clients accept both.
pub fn next_target(mut header: &str) -> Option<&str> {
    loop {
        header = header.trim_start_matches([' ', '\t', ',']);
        let (target, rest) = match header.strip_prefix('<') {
            Some(link) => link.split_once('>').unwrap_or((link, "")),
            None if header.is_empty() => return None,
            None => header.split_at(header.find(';').unwrap_or(header.len())),
        };
        let (mut parameters, rest) = split_unquoted(rest, ',');
        let relations = std::iter::from_fn(|| {
            let (parameter, rest) =
                split_unquoted(Some(parameters).filter(|rest| !rest.is_empty())?, ';');
            parameters = rest;
            Some(parameter)
        })
        .filter_map(|parameter| parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("rel"));
        let is_next = relations.is_none_or(|(_, relations)| {
            let mut relations = relations.split([' ', '"', '\'']);
            relations.any(|relation| relation.eq_ignore_ascii_case("next"))
        });
        if is_next && !target.trim().is_empty() {
            return Some(target.trim());
        }
        header = rest;
    }
}

/// The text before and after the first `separator` outside quotes.
fn split_unquoted(text: &str, separator: char) -> (&str, &str) {
    let mut is_quoted = false;
    let split = text.split_once(|letter| {
        is_quoted ^= letter == '"';
        letter == separator && !is_quoted
    });
    split.unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_link_is_a_part_of_the_header() {
        let good = [
            "<b>; rel=\"next\"",
            "<a>; rel=prev, <b>; rel=next",
            "<b>;rel=\"next\", <c>; rel=\"last\"",
        ];
        for header in good {
            assert_eq!(next_target(header), Some("b"), "{header}");
        }
        assert_eq!(next_target("<a?;rel=next>; rel=prev"), None);
        darner_mutate::each_text("next-links", &good, |header| {
            assert!(next_target(header).is_none_or(|target| header.contains(target)));
        });
    }
}
