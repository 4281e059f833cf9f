//! `darner status` and `darner nodes`.

use std::process::ExitCode;

use bytesize::ByteSize;
use clap::Args;
use serde_json::{Value, json};

use super::client::ClientError;
use super::clusters::label;
use super::people::{MemberRoleArg, print};
use super::table::{self, CliTableColumn, string};
use super::{ClusterFlags, Output};

const UNHEALTHY: u8 = 3;

/// Show whether the cluster is well, and what to do if not
#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    common: ClusterFlags,
}

/// List the mirrors, seeds and schedulers
#[derive(Debug, Args)]
pub(crate) struct Nodes {
    #[command(flatten)]
    common: ClusterFlags,
    /// Only members of this role
    #[arg(long, value_enum)]
    role: Option<MemberRoleArg>,
    /// Only members of this cluster
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Only members with this label, such as zone=a; repeat it for members with all of them
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Only members whose id starts with this
    #[arg(long, value_name = "PREFIX")]
    id: Option<String>,
}

impl Status {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let mut told = client.get("/api/v1/overview").await?;
        let health = string(&told, "health");
        let is_healthy = health == "ok";
        told["healthy"] = json!(is_healthy);
        told["hits"] = match told["hit_ratio"].as_f64() {
            Some(ratio) => json!(format!("{:.1} %", ratio * 100.0)),
            None => Value::Null,
        };
        match self.common.output {
            _ if self.common.quiet => table::print_line(&health),
            Output::Json => table::print_json(&told),
            Output::Table => {
                let problems = told["problems"].as_array().cloned().unwrap_or_default();
                table::print(STATUS, &[told]);
                for problem in &problems {
                    table::print_line(&described(problem));
                }
            }
        }
        Ok(match is_healthy {
            true => ExitCode::SUCCESS,
            false => ExitCode::from(UNHEALTHY),
        })
    }
}

const STATUS: &[CliTableColumn] = &[
    ("HEALTH", |item| string(item, "health")),
    ("NODES UP", |item| {
        format!("{}/{}", item["nodes_up"], item["nodes"])
    }),
    ("SEEDS", |item| string(item, "seeds")),
    ("SCHEDULERS", |item| string(item, "schedulers")),
    ("SAVED", |item| bytes(&item["saved_bytes"])),
    ("HIT RATIO", |item| string(item, "hits")),
    ("DISK SHARED", |item| bytes(&item["shared_bytes"])),
    ("DOWNLOADS", |item| string(item, "running")),
    ("JOBS", |item| string(item, "jobs_running")),
];

/// A problem, with what to do about it on the next line.
fn described(problem: &Value) -> String {
    let text = |key| table::plain(&string(problem, key));
    let (severity, what, next) = (text("severity"), text("what"), text("next"));
    match next.is_empty() {
        true => format!("{severity}: {what}"),
        false => format!("{severity}: {what}\n  next: {next}"),
    }
}

impl Nodes {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let nodes = self.found().await?;
        print(&self.common, NODES, nodes);
        Ok(ExitCode::SUCCESS)
    }

    /// The members that match; the API has nodes and schedulers in separate lists.
    async fn found(&self) -> Result<Vec<Value>, ClientError> {
        let client = self.common.client()?;
        let labels = self.labels.iter();
        let labels: Vec<_> = labels
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let labels = Some(labels.join(",")).filter(|labels| !labels.is_empty());
        let fields = [
            ("cluster", &self.cluster),
            ("label", &labels),
            ("id", &self.id),
        ];
        let given = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.as_deref()?)));
        let wanted: Vec<_> = given.collect();
        let mut found = Vec::new();
        if self.role != Some(MemberRoleArg::Scheduler) {
            let role = self.role.map(|role| ("role", role.as_str()));
            let wanted: Vec<_> = wanted.iter().copied().chain(role).collect();
            found.extend(client.list_of("/api/v1/nodes", &wanted).await?);
        }
        if self
            .role
            .is_none_or(|role| role == MemberRoleArg::Scheduler)
        {
            found.extend(client.list_of("/api/v1/schedulers", &wanted).await?);
        }
        Ok(found)
    }
}

const NODES: &[CliTableColumn] = &[
    ("ID", |item| string(item, "id")),
    ("ROLE", |item| string(item, "role")),
    ("CLUSTER", |item| string(item, "cluster")),
    ("ADDRESS", |item| string(item, "address")),
    ("VERSION", |item| string(item, "version")),
    ("LAST HEARD", |item| table::ago(&item["last_seen_ms"])),
    ("LABELS", table::labels),
];

fn bytes(value: &Value) -> String {
    ByteSize::b(value.as_u64().unwrap_or(0)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_told_with_the_next_step() {
        let problem =
            json!({ "severity": "degraded", "what": "no scheduler is up", "next": "start one" });
        let expected = "degraded: no scheduler is up\n  next: start one";
        assert_eq!(described(&problem), expected);
    }
}
