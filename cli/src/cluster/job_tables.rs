//! How jobs are shown.

use serde_json::{Value, json};

use super::cells::{content_cell, content_names, elements, fraction, short_digest, text};
use super::collection::{ApiCollection, ApiSession};
use super::paths;
use super::table::ColumnFit::{Below, Omit, Shorten};
use super::table::{CliTable, column, formatted};
use crate::run::say;

pub(super) const JOBS: ApiCollection = ApiCollection {
    path: paths::JOBS,
    table: CliTable {
        id: "id",
        columns: &[
            column("JOB", "/id"),
            column("STATE", "/phase"),
            column("TO", "/to").or(Omit),
            formatted("DONE", "", |job| fraction(job, "done", "items")),
            formatted("IMAGES AND FILES", "", content_cell).or(Shorten),
        ],
    },
};

/// One row for each image or file on each node.
const JOB_ITEMS: CliTable = CliTable {
    id: "node",
    columns: &[
        column("NODE", "/node").or(Shorten),
        formatted("STATE", "", item_state),
        formatted("BYTES", "", |it| fraction(it, "bytes", "total_bytes")),
        formatted("BLOBS", "", |it| fraction(it, "blobs", "total_blobs")).or(Omit),
        formatted("ON THEIR WAY", "/coming", running_layers).or(Below),
        column("IMAGE OR FILE", "/name").or(Shorten),
        column("DIGEST", "/digest").or(Omit),
        column("WHY", "/why").or(Below),
    ],
};

pub(super) fn print_job(api: &ApiSession, job: &Value) {
    print_items(api, job, "id", &content_names(job));
}

/// Prints the items of a job or pin, which index `names`. `-q` prints its field `id`.
pub(super) fn print_items(api: &ApiSession, job: &Value, id: &str, names: &[String]) {
    let with_name = |mut item: Value| {
        let index = item["image"].as_u64();
        let index = index.and_then(|index| usize::try_from(index).ok());
        item["name"] = json!(index.and_then(|index| names.get(index)));
        item["digest"] = index.map_or(Value::Null, |index| job["digests"][index].clone());
        item
    };
    let items = elements(&job["items"]);
    api.output.custom(job, id, || {
        JOB_ITEMS.print(&items.iter().cloned().map(with_name).collect::<Vec<_>>());
        // A job can fail before it has any item.
        let is_repeated = items.iter().any(|item| item["why"].is_string());
        if let Some(why) = job["why"].as_str().filter(|_| !is_repeated) {
            say(format_args!("{}: {why}", text(&job["phase"])));
        }
    });
}

/// The state of an item, which tells downloading from unpacking.
pub(super) fn item_state(item: &Value) -> String {
    match (item["state"].as_str(), item["unpack"].as_str()) {
        (Some("running"), Some("unpacker" | "kubelet")) => "unpacking".to_owned(),
        (Some("done"), Some("unpacked")) => "unpacked".to_owned(),
        (Some("done"), Some("skipped")) if item["blobs"] == 0 => "skipped".to_owned(),
        (Some("done"), Some("skipped")) => "downloaded".to_owned(),
        _ if item["left"] == true => "left".to_owned(),
        _ => text(&item["state"]),
    }
}

/// The layers being downloaded, with the progress of each.
fn running_layers(layers: &Value) -> String {
    let layers = elements(layers).iter().map(|layer| {
        let number = |key: &str| layer[key].as_u64().unwrap_or(0);
        let percent = number("bytes").saturating_mul(100) / number("total_bytes").max(1);
        format!("{} {percent}%", short_digest(&text(&layer["digest"])))
    });
    layers.collect::<Vec<_>>().join(", ")
}
