//! Parses the directory listings of web servers (nginx's autoindex, Apache's mod_autoindex,
//! Python's http.server and similar). Pure.
//!
//! Accepts only links below the page, on the same host, whose names are valid local file names.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use reqwest::Url;

/// Longer names no file system takes.
const MAX_NAME: usize = 255;
/// The suffixes of this command's temporary files.
const TEMPORARY_SUFFIXES: [&[u8]; 2] = [b".darner-part", b".darner-from"];

/// A directory entry, with its path relative to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ListingEntry {
    Directory(Url, PathBuf),
    File(Url, PathBuf),
    /// A name that is not a valid local file name.
    InvalidName(String),
}

/// The entries below `page` that `html` links to, deduplicated, in the page's order.
pub(super) fn entries(page: &Url, html: &str) -> Vec<ListingEntry> {
    let mut entries = Vec::new();
    let Ok(page) = page.join(".") else {
        return entries;
    };
    let (base, links) = links(html);
    let base = base.and_then(|base| page.join(&base).ok());
    let base = base.as_ref().unwrap_or(&page);
    for link in links {
        let url = base.join(&link).ok();
        let entry = url.and_then(|url| entry(&page, url));
        if let Some(entry) = entry.filter(|entry| !entries.contains(entry)) {
            entries.push(entry);
        }
    }
    entries
}

fn entry(page: &Url, mut url: Url) -> Option<ListingEntry> {
    url.set_fragment(None);
    let own = url.origin() == page.origin() && url.username().is_empty();
    // With a query it is the same page in another order.
    if !own || url.password().is_some() || url.query().is_some() {
        return None;
    }
    // Follow only links that lead below the page.
    let rest = url.path().strip_prefix(page.path())?;
    let (names, is_directory) = match rest.strip_suffix('/') {
        Some(names) => (names, true),
        None => (rest, false),
    };
    if names.is_empty() {
        return None;
    }
    let Some(path) = names.split('/').map(name).collect() else {
        return Some(ListingEntry::InvalidName(names.to_owned()));
    };
    Some(if is_directory {
        ListingEntry::Directory(url, path)
    } else {
        ListingEntry::File(url, path)
    })
}

/// Decodes a URL path segment to a local file name, if it is valid. File names are bytes and need
/// not be UTF-8.
fn name(part: &str) -> Option<OsString> {
    let name: Vec<u8> = percent_decode_str(part).collect();
    is_name(&name).then(|| OsString::from_vec(name))
}

/// Whether this is a valid local file name.
pub(super) fn is_name(name: &[u8]) -> bool {
    let plain = |byte: &u8| !byte.is_ascii_control() && !matches!(byte, b'/' | b'\\');
    let taken =
        matches!(name, b"." | b"..") || TEMPORARY_SUFFIXES.iter().any(|end| name.ends_with(end));
    (1..=MAX_NAME).contains(&name.len()) && name.iter().all(plain) && !taken
}

/// The page's `<base>`, if any, and the targets of its anchors, with entities decoded.
fn links(html: &str) -> (Option<String>, Vec<String>) {
    let (mut base, mut links) = (None, Vec::new());
    let mut rest = html;
    while let Some(at) = rest.find('<') {
        rest = &rest[at + 1..];
        if let Some(comment) = rest.strip_prefix("!--") {
            rest = comment.split_once("-->").map_or("", |(_, after)| after);
            continue;
        }
        let end = rest.find(|character: char| !character.is_ascii_alphanumeric());
        let (name, inner) = rest.split_at(end.unwrap_or(rest.len()));
        if name.eq_ignore_ascii_case("script") {
            rest = after_script(inner);
        } else if inner.starts_with(|character: char| character.is_ascii_whitespace()) {
            let is_base = name.eq_ignore_ascii_case("base");
            if !is_base && !name.eq_ignore_ascii_case("a") {
                continue;
            }
            let (link, after) = link(inner);
            if is_base {
                base = base.or(link)
            } else {
                links.extend(link)
            }
            rest = after;
        }
    }
    (base, links)
}

/// What follows the end of a script, in which tags are text.
fn after_script(rest: &str) -> &str {
    const END: &str = "</script";
    let is_end = |at: &usize| {
        let tag = rest.get(*at..*at + END.len());
        tag.is_some_and(|tag| tag.eq_ignore_ascii_case(END))
    };
    let mut ends = rest.match_indices("</").map(|(at, _)| at);
    ends.find(is_end).map_or("", |at| &rest[at + END.len()..])
}

/// The `href` of a tag's attributes, and what follows the tag.
fn link(mut rest: &str) -> (Option<String>, &str) {
    let mut found = None;
    loop {
        rest = rest.trim_start_matches(|character: char| {
            character.is_ascii_whitespace() || character == '/'
        });
        if rest.is_empty() || rest.starts_with('>') {
            return (found, rest);
        }
        let ends = |character: char| {
            character.is_ascii_whitespace() || matches!(character, '=' | '>' | '/')
        };
        // An attribute without a name is skipped like any other, by at least one letter.
        let end = rest
            .char_indices()
            .skip(1)
            .find(|(_, character)| ends(*character));
        let (name, after) = rest.split_at(end.map_or(rest.len(), |(at, _)| at));
        let (value, after) = value(after);
        if name.eq_ignore_ascii_case("href") && found.is_none() {
            found = value.map(|it| html_escape::decode_html_entities(it.trim()).into_owned());
        }
        rest = after;
    }
}

/// The value of an attribute, if it has one, and what follows.
fn value(rest: &str) -> (Option<&str>, &str) {
    let trimmed = rest.trim_start();
    let Some(after) = trimmed.strip_prefix('=') else {
        return (None, rest);
    };
    let after = after.trim_start();
    for quote in ['"', '\''] {
        if let Some(quoted) = after.strip_prefix(quote) {
            let (value, after) = quoted.split_once(quote).unwrap_or((quoted, ""));
            return (Some(value), after);
        }
    }
    let end = after.find(|character: char| character.is_ascii_whitespace() || character == '>');
    let (value, after) = after.split_at(end.unwrap_or(after.len()));
    (Some(value), after)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NGINX: &str = r#"<html><head><title>Index of /pub/x/</title></head><body>
<h1>Index of /pub/x/</h1><hr><pre><a href="../">../</a>
<a href="sub/">sub/</a>                   01-Jan-2026 00:00       -
<a href="a%20b.bin">a b.bin</a>           01-Jan-2026 00:00     123
<a href="c&amp;d.txt">c&amp;d.txt</a>     01-Jan-2026 00:00       5
</pre><hr></body></html>"#;

    const APACHE: &str = r#"<table><tr><th><a href="?C=N;O=D">Name</a></th></tr>
<tr><td><A class=x HREF='/pub/'>Parent Directory</A></td></tr>
<tr><td><a href="/pub/x/one.tar.gz">one</a></td><td><a href=two>two</a></td></tr>
<tr><td><a href="two#part">again</a> <abbr href="three">no</abbr> <a>none</a></td></tr></table>"#;

    /// Caddy escapes what Go's templates escape.
    const CADDY: &str = r#"<!-- <a href="no">x</a> --><script>"<a href='no'>"</script>
<tr class="file"><td><a href="./c&#43;&#43;.tar"><span class="name">c&#43;&#43;.tar</span></a></td></tr>
<a href="./it&#39;s&#x20;&amp;lt;&nbsp">x</a>"#;

    fn url(text: &str) -> Url {
        text.parse().unwrap()
    }

    fn found(html: &str) -> Vec<String> {
        let found = entries(&url("http://h.test/pub/x/"), html);
        let names = found.into_iter().filter_map(|entry| match entry {
            ListingEntry::Directory(url, _) => Some(url.path().to_owned()),
            ListingEntry::File(_, path) => Some(path.display().to_string()),
            ListingEntry::InvalidName(_) => None,
        });
        names.collect()
    }

    #[test]
    fn pages_of_servers_are_read() {
        assert_eq!(found(NGINX), ["/pub/x/sub/", "a b.bin", "c&d.txt"]);
        assert_eq!(found(APACHE), ["one.tar.gz", "two"]);
        assert_eq!(found(CADDY), ["c++.tar", "it's &lt;&nbsp"]);
    }

    #[test]
    fn links_are_relative_to_the_base_element() {
        let html = r#"<BASE href="/pub/"><a href="x/one">1</a><a href="two">2</a>"#;
        assert_eq!(found(html), ["one"]);
        let html = r#"<base href="http://other.test/pub/x/"><a href="one">1</a>"#;
        assert_eq!(found(html), Vec::<String>::new());
    }

    #[test]
    fn links_outside_the_directory_are_ignored() {
        for link in [
            "http://other.test/pub/x/a",
            "https://h.test/pub/x/a",
            "http://h.test:81/pub/x/a",
            "//other.test/pub/x/a",
            "http://u@h.test/pub/x/a",
            "../y/a",
            "/etc/passwd",
            "%2e%2e/a",
            "a%2f..%2f..%2fb",
            "..%5ca",
            "a//b",
            "a%00b",
            "a%0ab",
            ".a.darner-part",
            "javascript:x",
            "a?b",
            "",
            "./",
        ] {
            let html = format!("<a href=\"{link}\">x</a>");
            assert_eq!(found(&html), Vec::<String>::new(), "{link}");
        }
    }

    #[test]
    fn names_are_bytes_and_invalid_ones_are_reported() {
        let page = url("http://h.test/x/");
        let latin = PathBuf::from(OsString::from_vec(b"caf\xe9".to_vec()));
        let html = r#"<a href="caf%E9">1</a><a href="./">2</a><a href="a%2f..">3</a>"#;
        assert_eq!(
            entries(&page, html),
            [
                ListingEntry::File(url("http://h.test/x/caf%E9"), latin),
                ListingEntry::InvalidName("a%2f..".to_owned())
            ]
        );
    }

    proptest! {
        #[test]
        fn any_page_stays_below(html in ".{0,200}", links in prop::collection::vec("[a-z./%25e:?#&\\\\]{0,12}", 0..8)) {
            let tags = links.iter().map(|link| format!("<a href=\"{link}\">"));
            let html = format!("{html}{}", tags.collect::<String>());
            let start = url("http://h.test/pub/x/");
            for entry in entries(&start, &html) {
                let (ListingEntry::Directory(url, path) | ListingEntry::File(url, path)) = entry else {
                    continue;
                };
                prop_assert!(url.as_str().starts_with(start.as_str()));
                prop_assert!(path.components().all(|part| matches!(part, std::path::Component::Normal(_))));
            }
        }
    }
}
