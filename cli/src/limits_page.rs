//! Generates `docs/reference/limits.md` from the constants of all crates.

use std::fmt::{Debug, Write as _};
use std::fs;

use darner_cli_images::import;
use darner_manager as manager;
use darner_mirror_limits as mirror;
use darner_proto::id::Role;
use darner_proto::{geometry, oci};
use darner_proto_reports::{imports, preheat, pulls};
use darner_service_settings::config;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/limits.md");
const HEAD: &str = "# Fixed limits

Generated from the code; do not edit.

A refusal names the limit that caused it. Bandwidth limits are [settings](settings.md#limits). Unpacking on Kubernetes has [its own](../how-to/start-faster.md).

| what | limit | beyond it |
|---|--:|---|
";

/// What is limited, the limit, and what happens beyond it.
#[rustfmt::skip]
fn rows() -> Vec<(&'static str, String, &'static str)> {
    vec![
        ("size of a manifest", size(oci::MAX_MANIFEST), "503; the client falls back to the registry"),
        ("entries of a manifest", count(oci::MAX_ENTRIES), "clients pull it; `darner preheat` and `darner pull` refuse it"),
        ("nesting of indexes", count(oci::MAX_DEPTH), "the same"),
        ("manifests below an index", count(oci::MAX_MANIFESTS), "the same"),
        ("blobs of an image", count(darner_cli_images::limits::MAX_BLOBS), "`darner pull` refuses it"),
        ("signatures and referrers of an image", count(darner_cli_images::limits::MAX_ATTACHED), "`darner pull` warns; with `--direct` it refuses the image"),
        ("size of a layer or file", size(geometry::MAX_SIZE), "it is not stored or shared; `darner preheat`, `pull` and `put` refuse it"),
        ("path and query of a request", size(mirror::requests::MAX_URI), "414"),
        ("headers of a request", count(mirror::requests::MAX_HEADERS), "431; above 100 without a text"),
        ("size of a request's headers", size(mirror::requests::MAX_HEAD_BYTES), "431; above twice as much without a text"),
        ("ranges in a request", count(mirror::requests::MAX_PARTS), "200, with the whole blob"),
        ("connections of clients", count(mirror::connections::CLIENTS), "an idle one is closed, else the new one; the log has the limit"),
        ("connections of peers", count(mirror::connections::PEERS), "the same"),
        ("connections to the forward proxy", count(mirror::connections::PROXY), "the same"),
        ("connections to `[pods] listen`, and to `[models] listen`", count(mirror::connections::PODS), "the same"),
        ("size of the credentials that a client posts", size(mirror::requests::MAX_LOGIN_FORM), "413; the runtime pulls directly"),
        ("requests in progress", count(config::MAX_REQUESTS), "they wait; `[registry] max_requests` sets it"),
        ("requests that wait", count(mirror::requests::MAX_QUEUED), "503, or 404 for a blob"),
        ("size of an image's config for [fast unpacking](../how-to/fast-unpack.md)", size(darner_service::fast_unpack::MAX_CONFIG), "containerd unpacks the image"),
        ("images that fast unpacking works on at a time", count(darner_fast_unpack::MAX_PLACES), "the same"),
        ("records of pulls on a node", count(mirror::records::MAX_KEPT), "the oldest is dropped, checks of tags first; totals stay exact"),
        ("layers in a record", count(pulls::MAX_LAYERS), "the quickest are left off; their bytes count"),
        ("running pulls that a node lists", count(pulls::MAX_RECORDS), "the newest appear when they end"),
        ("log lines for pulls in a second", count(mirror::records::MAX_LOG_LINES), "further pulls have only their records"),
        ("totals by repository and hour on a node", count(mirror::records::MAX_ENTRIES), "the oldest lose their names"),
        ("items of a disk that a node lists", count(mirror::records::MAX_DISK_ITEMS), "the smallest are only summed up"),
        ("items of a disk that the manager gets", count(pulls::MAX_DISK_ITEMS), "the same"),
        ("connections to a registry", count(config::default_connections(Role::Mirror)), "requests wait; `max_connections` sets it, and seeds have twice as many"),
        ("parallel ranges of large layers from one host", count(mirror::upstream::MAX_PARALLEL_READS), "layers share them"),
        ("registries without their own entry that a node counts by name", count(mirror::upstream::MAX_NAMED_HOSTS), "further ones count together, as `*` or under their pattern"),
        ("registries that a node reports to the manager", count(darner_proto_reports::figures::MAX_UPSTREAMS), "further ones are only in its metrics; with long names, those beyond 16"),
        ("names of held images that a node [confirms](../how-to/outages.md#limits) in an hour", count(mirror::upstream::MAX_RENEWALS_PER_ROUND), "the longest unconfirmed come first, and the others wait; all are served in an outage"),
        ("failing registries for which the chart's sidecar makes [a directory](../how-to/runtimes.md#containerd)", count(darner_setup::MAX_FAILING_REGISTRIES), "the tags of further ones fail"),
        ("sites that a relay lists", count(darner_proto_reports::sites::MAX_SITES), "further ones are served, and count only in `darner savings`"),
        ("redirects of a registry", count(mirror::upstream::MAX_REDIRECTS), "503, or 404 for a blob; the log has the limit"),
        ("redirects of a file's server", count(mirror::files::MAX_REDIRECTS), "the download fails"),
        ("headers of a registry's response", count(mirror::upstream::MAX_HEADERS), "503, or 404 for a blob; the log has the limit"),
        ("size of a token service's response", size(mirror::upstream::MAX_REPLY), "the same"),
        ("images and files of a job, pin or schedule", count(manager::jobs::MAX_IMAGES), "the manager refuses it"),
        ("pins", count(preheat::MAX_PINS), "the same; half are for its settings, half for the API"),
        ("imported images", count(imports::MAX_IMAGES), "`darner import` refuses further ones"),
        ("manifests and blobs of an imported image", count(imports::MAX_IMAGE_CONTENTS), "the same"),
        ("manifests and blobs of all imported images", count(imports::MAX_CONTENTS), "the same"),
        ("layouts in one import", count(import::files::MAX_LAYOUTS), "`darner import` refuses it"),
        ("files in an imported archive", count(import::archive::MAX_ENTRIES), "the same"),
        ("size of its `index.json` or `manifest.json`", size(import::files::MAX_LIST), "the same"),
        ("window of its zstd compression", size(import::compression::MAX_ZSTD_WINDOW), "the same"),
        ("compression ratio of a layer in Docker's archive", count(import::docker::MAX_LAYER_RATIO), "the same, unless the layer's file is named by its digest"),
        ("tags that `darner rollout` checks at a time", count(manager::jobs::tag_checks::MAX_TAG_CHECKS), "the answer is never `done`"),
        ("manifests and indexes of containerd that a node reports", count(darner_proto_reports::holdings::MAX_RUNTIME_IMAGES), "`darner rollout` judges the others by the store and by pulls"),
        ("size of a node's report for `darner images --outage`", size(darner_proto_reports::outage::report::MAX_REPORT_BYTES), "the verdict is \"unknown\" where that node matters"),
        ("patterns in `open_in_outage`", count(darner_proto_reports::outage::scope::MAX_PATTERNS), "the mirror does not start"),
        ("absent nodes", count(manager::membership::MAX_MIRRORS), "the manager forgets those that went first"),
        ("records of pulls in the manager", size(manager::pulls::MAX_RECORD_BYTES), "the oldest are removed, as after 30 days; checks and refusals never displace served pulls"),
        ("waits of pods in the manager", count(manager::pulls::MAX_WAITS), "the oldest are removed; figures use the latest 10,000"),
        ("repositories in the totals of an hour or day", count(manager::pulls::MAX_REPOSITORIES), "the smallest count as others; so do bypassed registries beyond 25"),
        ("reports of pulls that wait for the database", size(manager::pulls::MAX_QUEUED_BYTES), "nodes repeat them"),
        ("tags in a list", count(mirror::tags::MAX_TAGS), "503"),
        ("size of a list of tags", size(mirror::tags::MAX_LIST), "503"),
        ("size of a directory listing", size(darner_cli_files::limits::MAX_PAGE), "`darner get -r` refuses it"),
        ("size of a page of a model's files", size(darner_cli_files::limits::MAX_LIST), "`darner get` refuses it"),
        ("files and folders of a commit on the Hub", count(mirror::hub::MAX_ENTRIES), "its requests go to the Hub; the log has the limit"),
        ("size of a commit's list of files", size(mirror::hub::MAX_LIST), "the same"),
        ("connections of sites to a relay", count(mirror::relay::MAX_CONNECTIONS), "an idle one is closed, else the new one"),
        ("smallest layer that is patched", size(mirror::relay::MIN_LAYER), "a smaller one is sent whole"),
        ("largest layer that is patched", size(mirror::relay::MAX_LAYER), "it is sent whole"),
        ("layers of old images that a layer is patched against", count(mirror::relay::MAX_BASES), "the least likely are left out"),
        ("size of these layers together", size(mirror::relay::MAX_BASE_BYTES), "the same; from 1 GiB for a small layer, and from 512 MiB for unchanged layers"),
        ("size of a patch", size(mirror::relay::MAX_PATCH), "the rest of the layer is sent whole"),
        ("patches that a relay works on at a time", count(mirror::relay::MAX_MAKERS), "they take turns"),
        ("patches that a relay keeps", count(mirror::relay::MAX_PATCHES), "the least recently used is removed"),
        ("size of all patches that a relay keeps", size(mirror::relay::MAX_PATCH_BYTES), "the same"),
        ("open files for each blob shared from containerd", count(mirror::runtime::SHARE_OF_FILES), "further blobs are not shared or have a second copy, and the mirror reports itself as degraded; raise its limit of open files (`LimitNOFILE`)"),
    ]
}

/// A number with commas between its thousands.
fn count(number: impl TryInto<u64, Error: Debug>) -> String {
    match number.try_into().unwrap() {
        number @ ..1000 => number.to_string(),
        number => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

/// A size in the largest unit that shows it exactly.
fn size(bytes: impl TryInto<u64, Error: Debug>) -> String {
    let bytes = bytes.try_into().unwrap();
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let exact = units
        .into_iter()
        .find(|(shift, _)| bytes.trailing_zeros() >= *shift);
    let (shift, unit) = exact.unwrap_or((0, "bytes"));
    format!("{} {unit}", count(bytes >> shift))
}

#[test]
fn the_page_of_limits_is_the_committed_one() {
    let mut page = HEAD.to_owned();
    for (what, limit, beyond) in rows() {
        writeln!(page, "| {what} | {limit} | {beyond} |").unwrap();
    }
    if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        fs::write(PAGE, &page).unwrap();
    }
    let committed = fs::read_to_string(PAGE).unwrap_or_default();
    assert!(
        committed == page,
        "{PAGE} is out of date: run ./test generate"
    );
}
