//! Finds names in a storage's listing that the library rejects, such as `a//b`. A single one would
//! make it reject the whole listing, so they are removed first and reported to the user. Pure.

use object_store::path::Path;
use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

/// The XML elements of objects and folders in the listings of all storages, each with the element
/// of its name.
const ENTRIES: [(&str, &str); 4] = [
    ("Contents", "Key"),
    ("CommonPrefixes", "Prefix"),
    ("Blob", "Name"),
    ("BlobPrefix", "Name"),
];
/// Azure percent-encodes a name that XML cannot hold. The library would take that for the name of
/// another blob.
const ENCODED_NAME: &str = "<Name Encoded=\"true\"";

/// Returns the listing without the rejected names, and these names.
pub(super) fn separate(listing: &str) -> Result<(String, Vec<String>), quick_xml::Error> {
    let mut reader = Reader::from_str(listing);
    let (mut rest, mut rejected) = (String::new(), Vec::new());
    let mut copied = 0;
    loop {
        let begin = position(&reader);
        match reader.read_event()? {
            Event::Eof => break,
            Event::Start(start) => {
                let element = start.name();
                let mut entries = ENTRIES.iter();
                let entry = entries.find(|(entry, _)| *entry == element.as_ref());
                let Some((_, name_element)) = entry else {
                    continue;
                };
                let content = reader.read_text(element)?;
                if let Some(name) = name(&content, name_element)?
                    && (!is_accepted(&name) || content.contains(ENCODED_NAME))
                {
                    rest.push_str(&listing[copied..begin]);
                    copied = position(&reader);
                    rejected.push(name);
                }
            }
            _ => {}
        }
    }
    rest.push_str(&listing[copied..]);
    Ok((rest, rejected))
}

fn position(reader: &Reader<&[u8]>) -> usize {
    usize::try_from(reader.buffer_position()).unwrap_or(usize::MAX)
}

fn name(entry: &str, name_element: &str) -> Result<Option<String>, quick_xml::Error> {
    let mut reader = Reader::from_str(entry);
    loop {
        match reader.read_event()? {
            Event::Eof => return Ok(None),
            Event::Start(start) if start.name().as_ref() == name_element => {
                let text = reader.read_text(start.name())?;
                return Ok(Some(unescape(&text)?.into_owned()));
            }
            _ => {}
        }
    }
}

/// Whether the library accepts this name without changing it.
fn is_accepted(name: &str) -> bool {
    let folder = name.strip_suffix('/').unwrap_or(name);
    !folder.is_empty() && Path::parse(name).is_ok_and(|path| path.as_ref() == folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S3: &str = "<?xml version=\"1.0\"?><ListBucketResult><Prefix>a//</Prefix>\
        <Contents><Key>a/b</Key><Size>1</Size></Contents>\
        <Contents><Size>1</Size><Key>a//c&amp;d</Key></Contents>\
        <CommonPrefixes><Prefix>a/e/</Prefix></CommonPrefixes>\
        <CommonPrefixes><Prefix>a/../</Prefix></CommonPrefixes>\
        <Contents><Key>/f</Key></Contents><IsTruncated>false</IsTruncated></ListBucketResult>";

    #[test]
    fn only_rejected_names_are_removed_from_a_listing() {
        let (rest, rejected) = separate(S3).unwrap();
        assert_eq!(rejected, ["a//c&d", "a/../", "/f"]);
        assert_eq!(
            rest,
            "<?xml version=\"1.0\"?><ListBucketResult><Prefix>a//</Prefix>\
             <Contents><Key>a/b</Key><Size>1</Size></Contents>\
             <CommonPrefixes><Prefix>a/e/</Prefix></CommonPrefixes>\
             <IsTruncated>false</IsTruncated></ListBucketResult>"
        );
        assert_eq!(separate(&rest).unwrap(), (rest, Vec::new()));
        let azure =
            "<Blobs><Blob><Name>a//b</Name></Blob><BlobPrefix><Name>c/</Name></BlobPrefix></Blobs>";
        let (rest, rejected) = separate(azure).unwrap();
        assert_eq!(rejected, ["a//b"]);
        assert_eq!(
            rest,
            "<Blobs><BlobPrefix><Name>c/</Name></BlobPrefix></Blobs>"
        );
    }

    #[test]
    fn names_that_the_library_would_misread_are_rejected() {
        let listing = "<Blob><Name Encoded=\"true\">a%EF%BF%BF</Name></Blob><BlobPrefix><Name>/</Name></BlobPrefix>";
        assert_eq!(separate(listing).unwrap().1, ["a%EF%BF%BF", "/"]);
    }

    #[test]
    fn mutated_listings_lose_only_rejected_entries() {
        darner_mutate::each_text("object-listings", &[S3], |text| {
            if let Ok((rest, rejected)) = separate(text) {
                assert!(rest.len() <= text.len());
                assert_eq!(rejected.is_empty(), rest == text);
            }
        });
    }
}
