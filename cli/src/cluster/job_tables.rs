//! How jobs are shown.

use darner_api::ApiJson;
use darner_api::jobs::{ItemState, JobItem, JobSummary, LayerProgress, ShownJob, UnpackStage};

use super::cells::{self, content_names, short_digest};
use super::collection::{ApiCollection, ApiSession};
use super::paths;
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{CliTable, column};
use crate::run::say;

pub(super) const JOBS: ApiCollection<JobSummary> = ApiCollection {
    path: paths::JOBS,
    table: CliTable {
        id: |it| it.id().text(),
        columns: &[
            column("JOB", Keep, |it| it.id().text()),
            column("STATE", Keep, |it| it.phase().text()),
            column("TO", Omit, |it| it.to().text()),
            column("DONE", Keep, |it| cells::fraction(&it.done(), &it.items())),
            column("IMAGES AND FILES", Shorten, |it| {
                content_names(&it.images(), &it.files()).join(" ")
            }),
        ],
    },
};

struct JobItemRow {
    item: ApiJson<JobItem>,
    name: String,
    digest: String,
}

/// One row for each image or file on each node.
const JOB_ITEMS: CliTable<JobItemRow> = CliTable {
    id: |it| it.item.node().text(),
    columns: &[
        column("NODE", Shorten, |it| it.item.node().text()),
        column("STATE", Keep, |it| item_state(&it.item)),
        column("BYTES", Keep, |it| {
            let [held, total] =
                [it.item.bytes(), it.item.total_bytes()].map(|it| cells::bytes(it.get()));
            format!("{held}/{total}")
        }),
        column("BLOBS", Omit, |it| {
            cells::fraction(&it.item.blobs(), &it.item.total_blobs())
        }),
        column("ON THEIR WAY", Below, |it| {
            running_layers(&it.item.coming())
        }),
        column("IMAGE OR FILE", Shorten, |it| it.name.clone()),
        column("DIGEST", Omit, |it| it.digest.clone()),
        column("WHY", Below, |it| it.item.state().why().text()),
    ],
};

pub(super) fn print_job(api: &ApiSession, job: &ApiJson<ShownJob>) {
    let names = content_names(&job.images(), &job.files());
    let digests = job.digests().texts();
    api.output.custom(job, &job.id().text(), || {
        print_items(&job.items(), &names, &digests);
        for ((name, digest), manifests) in
            names.iter().zip(&digests).zip(job.manifests().elements())
        {
            if let Some(kinds) = digest_kinds(digest, &manifests.texts()) {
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
pub(super) fn print_items(items: &ApiJson<Vec<JobItem>>, names: &[String], digests: &[String]) {
    let rows = items.elements().into_iter().map(|item| {
        let index = item
            .image()
            .get()
            .and_then(|index| usize::try_from(index).ok());
        let entry = |list: &[String]| list.get(index?).cloned();
        JobItemRow {
            item,
            name: entry(names).unwrap_or_default(),
            digest: entry(digests).unwrap_or_default(),
        }
    });
    JOB_ITEMS.print(&rows.collect::<Vec<_>>());
}

/// The state of an item, which tells downloading from unpacking.
pub(super) fn item_state(item: &ApiJson<JobItem>) -> String {
    match (item.state().get(), item.unpack().get()) {
        (Some(ItemState::Running), Some(UnpackStage::Unpacker | UnpackStage::Kubelet)) => {
            "unpacking".to_owned()
        }
        (Some(ItemState::Done), Some(UnpackStage::Unpacked)) => "unpacked".to_owned(),
        (Some(ItemState::Done), Some(UnpackStage::Skipped)) if item.blobs().is(0) => {
            "skipped".to_owned()
        }
        (Some(ItemState::Done), Some(UnpackStage::Skipped)) => "downloaded".to_owned(),
        _ if item.left().is(true) => "left".to_owned(),
        _ => item.state().name().text(),
    }
}

/// The layers being downloaded, with the progress of each.
fn running_layers(layers: &ApiJson<Vec<LayerProgress>>) -> String {
    let layers = layers.elements().into_iter().map(|layer| {
        let bytes = layer.bytes().get().unwrap_or(0);
        let total = layer.total_bytes().get().unwrap_or(0);
        let percent = bytes.saturating_mul(100) / total.max(1);
        format!("{} {percent}%", short_digest(&layer.digest().text()))
    });
    layers.collect::<Vec<_>>().join(", ")
}
