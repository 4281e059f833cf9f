//! The `Link` header of paged lists on this mirror.

use darner_proto::link::next_target;

/// A link to a next page that this mirror cannot request. The list must fail, or it would look
/// complete.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnusableLink;

/// The query parameters of upstream's link to the next page; `None` on the last page. Only they are
/// used, since the client must not follow the link's target.
pub(crate) fn next_parameters(header: &str) -> Result<Option<Vec<(String, String)>>, UnusableLink> {
    let Some(target) = next_target(header) else {
        return Ok(None);
    };
    let target = target.split('#').next().unwrap_or_default();
    let (_, query) = target.split_once('?').ok_or(UnusableLink)?;
    let mut parameters: Vec<_> = url::form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect();
    parameters.retain(|(name, _)| name != "ns");
    if parameters.is_empty() {
        Err(UnusableLink)
    } else {
        Ok(Some(parameters))
    }
}

/// The link to the next page at `path` on this mirror.
pub(crate) fn to_page(
    path: &str,
    parameters: &[(String, String)],
    namespace: Option<&str>,
) -> String {
    let mut query = url::form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters);
    query.extend_pairs(namespace.map(|namespace| ("ns", namespace)));
    format!("<{path}?{}>; rel=\"next\"", query.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PATH: &str = "/v2/reg.test/a/tags/list";

    fn rewrite(header: &str, path: &str, namespace: Option<&str>) -> Option<String> {
        Some(to_page(path, &next_parameters(header).ok()??, namespace))
    }

    #[test]
    fn links_stay_on_this_mirror() {
        for upstream in [
            r#"</v2/a/tags/list?last=v9&n=2>; rel="next""#,
            r#"<https://reg.test/v2/a/tags/list?last=v9&n=2>; rel="next""#,
            r#"</other?x=1>; rel="prev", </v2/a/tags/list?last=v9&n=2>;rel=next"#,
            "https://reg.test/v2/a/tags/list?last=v9&n=2; rel=next",
            "/other?x=1; rel=prev, /v2/a/tags/list?last=v9&n=2 ; rel=next",
            "</v2/a/tags/list?last=v9&n=2#top>",
            r#"<?last=v9&n=2>; title="a, <b>; rel=prev"; REL="last Next""#,
        ] {
            assert_eq!(
                rewrite(upstream, PATH, None).as_deref(),
                Some(r#"</v2/reg.test/a/tags/list?last=v9&n=2>; rel="next""#),
                "{upstream}"
            );
        }
    }

    #[test]
    fn the_namespace_is_kept() {
        let upstream = r#"</v2/a/tags/list?last=v%269&n=2&ns=evil.test>; rel="next""#;
        assert_eq!(
            rewrite(upstream, "/v2/a/tags/list", Some("127.0.0.1:5000")).as_deref(),
            Some(r#"</v2/a/tags/list?last=v%269&n=2&ns=127.0.0.1%3A5000>; rel="next""#)
        );
    }

    #[test]
    fn a_page_without_a_next_link_is_the_last() {
        for header in [
            "",
            "<",
            "<>; rel=next",
            "</x?n=1>; rel=\"prev\"",
            "/x?n=1; rel=first",
        ] {
            assert_eq!(next_parameters(header), Ok(None), "{header}");
        }
    }

    #[test]
    fn a_next_link_without_parameters_is_an_error() {
        for header in ["</page/2>; rel=\"next\"", "</x?ns=a>; rel=next", "rel=next"] {
            assert_eq!(next_parameters(header), Err(UnusableLink), "{header}");
        }
    }

    proptest! {
        #[test]
        fn no_header_gets_out_of_the_brackets(header in "[ -~]{0,80}") {
            if let Some(link) = rewrite(&header, PATH, None) {
                prop_assert_eq!(link.matches(['<', '>', '"']).count(), 4);
            }
        }
    }

    #[test]
    fn mutated_links_stay_in_their_repository() {
        let good = [
            r#"</v2/a/tags/list?last=v1&n=1>; rel="next""#,
            r#"<https://other.test/v2/a/tags/list?last=x%20y>; rel=next"#,
            r#"<?n=1>; rel="prev", </v2/a/tags/list?n=2>; rel="next""#,
        ];
        darner_mutate::each_text("link-headers", &good, |text| {
            if let Some(link) = rewrite(text, "/v2/a/tags/list", Some("reg.test")) {
                assert!(link.starts_with("</v2/a/tags/list?"), "{text}: {link}");
                assert_eq!(link.matches('>').count(), 1, "{text}: {link}");
            }
        });
    }
}
