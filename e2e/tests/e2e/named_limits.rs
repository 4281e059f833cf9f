//! The table of limits in the docs has the values of the code.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::machine;

/// Each row in order, with the file and the constant or field that has its value.
#[rustfmt::skip]
const ROWS: &[(&str, &str, &str)] = &[
    ("size of a manifest", "proto/src/oci/manifest.rs", "MAX_MANIFEST"),
    ("entries of a manifest", "proto/src/oci/manifest.rs", "MAX_ENTRIES"),
    ("nesting of indexes", "proto/src/oci/index_walk.rs", "MAX_DEPTH"),
    ("manifests below an index", "proto/src/oci/index_walk.rs", "MAX_MANIFESTS"),
    ("blobs of an image", "cli/src/pull/manifests.rs", "MAX_BLOBS"),
    ("size of a layer or file", "proto/src/geometry.rs", "MAX_SIZE"),
    ("path and query of a request", "mirror/src/frontends/registry/request.rs", "MAX_URI"),
    ("headers of a request", "mirror/src/http_server/head_limits.rs", "MAX_HEADERS"),
    ("size of a request's headers", "mirror/src/http_server/head_limits.rs", "MAX_HEAD_BYTES"),
    ("ranges in a request", "mirror/src/frontends/respond/range.rs", "MAX_PARTS"),
    ("connections of clients", "mirror/src/frontends/clients.rs", "max_connections"),
    ("connections of peers", "mirror/src/frontends/peers.rs", "max_connections"),
    ("connections to the forward proxy", "mirror/src/frontends/proxy.rs", "max_connections"),
    ("requests in progress", "service/src/config/sections.rs", "MAX_REQUESTS"),
    ("requests that wait", "mirror/src/frontends/accounting/admission.rs", "MAX_QUEUED"),
    ("records of pulls on a node", "mirror/src/content/pulls.rs", "MAX_KEPT"),
    ("layers in a record", "proto/src/pulls.rs", "MAX_LAYERS"),
    ("running pulls that a node lists", "proto/src/pulls.rs", "MAX_RECORDS"),
    ("log lines for pulls in a second", "mirror/src/content/pulls.rs", "MAX_LOG_LINES"),
    ("totals by repository and hour on a node", "mirror/src/content/pulls/totals.rs", "MAX_ENTRIES"),
    ("items of a disk that a node lists", "mirror/src/frontends/records.rs", "MAX_DISK_ITEMS"),
    ("items of a disk that the manager gets", "proto/src/pulls.rs", "MAX_DISK_ITEMS"),
    ("connections to a registry", "service/src/config/upstreams.rs", "MIRROR_CONNECTIONS"),
    ("redirects of a registry", "mirror/src/sources/upstream/transport.rs", "MAX_REDIRECTS"),
    ("redirects of a file's server", "mirror/src/sources/upstream/files.rs", "MAX_REDIRECTS"),
    ("headers of a registry's response", "mirror/src/sources/upstream/clients.rs", "MAX_HEADERS"),
    ("size of a token service's response", "mirror/src/sources/upstream/token.rs", "MAX_REPLY"),
    ("images and files of a job or pin", "manager/src/jobs.rs", "MAX_IMAGES"),
    ("pins", "proto/src/preheat.rs", "MAX_PINS"),
    ("absent nodes", "manager/src/membership.rs", "MAX_MIRRORS"),
    ("records of pulls in the manager", "manager/src/pulls/record_rows.rs", "MAX_RECORD_BYTES"),
    ("repositories in the totals of an hour or day", "manager/src/pulls/total_rows.rs", "MAX_REPOSITORIES"),
    ("reports of pulls that wait for the database", "manager/src/pulls/writer.rs", "MAX_QUEUED_BYTES"),
    ("tags in a list", "mirror/src/frontends/registry/tags.rs", "MAX_TAGS"),
    ("size of a list of tags", "mirror/src/frontends/registry/tags.rs", "MAX_LIST"),
    ("size of a directory listing", "cli/src/get/tree.rs", "MAX_PAGE"),
    ("size of a page of a model's files", "cli/src/get/models.rs", "MAX_LIST"),
    ("files and folders of a commit on the Hub", "mirror/src/sources/upstream/hub/trees.rs", "MAX_ENTRIES"),
    ("size of a commit's list of files", "mirror/src/sources/upstream/hub/trees.rs", "MAX_LIST"),
    ("open files for each blob shared from containerd", "mirror/src/content/runtime.rs", "SHARE_OF_FILES"),
];

/// The first value of a constant or field that is a number, or one shifted left.
fn in_code(source: &str, name: &str) -> Option<u64> {
    source.lines().find_map(|line| {
        let (_, rest) = line.split_once(&format!(" {name}: "))?;
        let value = rest.rsplit("= ").next()?.replace(['_', ';', ','], "");
        let (number, shift) = value.split_once(" << ").unwrap_or((&value, "0"));
        Some(number.parse::<u64>().ok()? << shift.parse::<u32>().ok()?)
    })
}

fn in_table(cell: &str) -> Option<u64> {
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let power = ["", "KiB", "MiB", "GiB"]
        .iter()
        .position(|it| *it == unit)?;
    Some(number.replace(',', "").parse::<u64>().ok()? << (10 * power))
}

#[test]
fn the_table_of_limits_has_the_values_of_the_code() -> Result<()> {
    let page = fs::read_to_string(machine::workspace().join("docs/reference/limits.md"))?;
    let rows = page.lines().filter_map(|line| line.strip_prefix("| "));
    let rows: Vec<Vec<_>> = rows.skip(1).map(|row| row.split(" | ").collect()).collect();
    ensure!(rows.len() == ROWS.len(), "each row needs its constant");
    for (cells, (what, file, name)) in rows.iter().zip(ROWS) {
        let source = fs::read_to_string(machine::workspace().join(file))?;
        let value = in_code(&source, name).with_context(|| format!("no {name} in {file}"))?;
        let is_right = cells[0] == *what && in_table(cells[1]) == Some(value);
        ensure!(is_right, "{what} is {value}, but the table has {cells:?}");
    }
    Ok(())
}
