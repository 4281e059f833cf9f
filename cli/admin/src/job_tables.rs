//! How jobs are shown.

use darner_api::jobs::{ItemState, JobItem, JobSummary, LayerProgress, ShownJob, UnpackStage};
use darner_cli_client::output::say;

use super::cells::{self, content_names, short_digest};
use super::collection::{ApiCollection, ApiSession};
use super::paths;
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{CliTable, column};
use super::with_json::WithJson;

pub(super) const JOBS: ApiCollection<JobSummary> = ApiCollection {
    path: paths::JOBS,
    table: CliTable {
        id: |it| it.id.clone(),
        columns: &[
            column("JOB", Keep, |it| it.id.clone()),
            column("STATE", Keep, |it| it.text("/phase")),
            column("TO", Omit, |it| it.to.clone()),
            column("DONE", Keep, |it| cells::fraction(it.done, it.items)),
            column("IMAGES AND FILES", Shorten, |it| {
                content_names(&it.images, &it.files).join(" ")
            }),
        ],
    },
};

struct JobItemRow {
    item: WithJson<JobItem>,
    name: String,
    digest: String,
}

/// One row for each image or file on each node.
const JOB_ITEMS: CliTable<JobItemRow> = CliTable {
    id: |it| it.item.node.clone(),
    columns: &[
        column("NODE", Shorten, |it| it.item.node.clone()),
        column("STATE", Keep, |it| item_state(&it.item)),
        column("BYTES", Keep, |it| {
            let [held, total] = [it.item.held.bytes, it.item.held.total_bytes].map(cells::bytes);
            format!("{held}/{total}")
        }),
        column("BLOBS", Omit, |it| {
            cells::fraction(it.item.held.blobs, it.item.held.total_blobs)
        }),
        column("ON THEIR WAY", Below, |it| running_layers(&it.item.coming)),
        column("IMAGE OR FILE", Shorten, |it| it.name.clone()),
        column("DIGEST", Omit, |it| it.digest.clone()),
        column("WHY", Below, |it| it.item.text("/why")),
    ],
};

pub(super) fn print_job(api: &ApiSession, shown: &WithJson<ShownJob>) {
    let job = &shown.job;
    let names = content_names(&job.images, &job.files);
    api.output.custom(shown, &job.id, || {
        print_items(shown.parts("/items", &job.items), &names, &job.digests);
        for ((name, digest), manifests) in names.iter().zip(&job.digests).zip(&job.manifests) {
            if let Some(kinds) = digest_kinds(&cells::optional(digest), manifests) {
                say(format_args!("{name}: {kinds}"));
            }
        }
    });
}

/// Says whether an image's digest is that of an index, since `darner images` lists manifests.
fn digest_kinds(digest: &str, manifests: &[String]) -> Option<String> {
    let index = short_digest(digest);
    let listed = Vec::from_iter(manifests.iter().map(|it| short_digest(it))).join(", ");
    Some(match manifests {
        [] => return None,
        [only] if only == digest => format!("manifest {listed}"),
        [_] => format!("index {index}, manifest {listed}"),
        _ => format!("index {index}, manifests {listed}"),
    })
}

/// Prints the items of a job or pin, which index `names` and `digests`.
pub(super) fn print_items(
    items: Vec<WithJson<JobItem>>,
    names: &[String],
    digests: &[Option<String>],
) {
    let rows = items.into_iter().map(|item| {
        let index = item.image as usize;
        JobItemRow {
            item,
            name: cells::optional(&names.get(index)),
            digest: digests.get(index).map(cells::optional).unwrap_or_default(),
        }
    });
    JOB_ITEMS.print(&rows.collect::<Vec<_>>());
}

/// The state of an item, which tells downloading from unpacking.
pub(super) fn item_state(item: &WithJson<JobItem>) -> String {
    match (&item.state, item.unpack) {
        (ItemState::Running, Some(UnpackStage::Unpacker | UnpackStage::Kubelet)) => {
            "unpacking".to_owned()
        }
        (ItemState::Done, Some(UnpackStage::Unpacked)) => "unpacked".to_owned(),
        (ItemState::Done, Some(UnpackStage::Skipped)) if item.held.blobs == 0 => {
            "skipped".to_owned()
        }
        (ItemState::Done, Some(UnpackStage::Skipped)) => "downloaded".to_owned(),
        _ if item.left => "left".to_owned(),
        _ => item.text("/state"),
    }
}

/// The layers being downloaded, with the progress of each.
fn running_layers(layers: &[LayerProgress]) -> String {
    let layers = layers.iter().map(|layer| {
        let percent = layer.bytes.saturating_mul(100) / layer.total_bytes.max(1);
        format!("{} {percent}%", short_digest(&layer.digest))
    });
    layers.collect::<Vec<_>>().join(", ")
}
