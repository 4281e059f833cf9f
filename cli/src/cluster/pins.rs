//! `darner pin`: images and models that nodes should always have.

use std::time::Duration;

use clap::{Args, Subcommand};
use reqwest::Method;
use serde_json::{Value, json};

use super::client::{ClientError, NO_FILTER};
use super::collection::{ApiCollection, ApiSession};
use super::job_tables::print_items;
use super::job_target::JobTargetArgs;
use super::name_list::NameListArgs;
use super::table::ColumnFit::{Below, Omit};
use super::table::{CliTable, column, formatted};
use super::{cells, live_names};
use crate::run::say;

const PINS: ApiCollection = ApiCollection {
    path: "/api/v1/pins",
    table: CliTable {
        id: "name",
        columns: &[
            column("NAME", "/name"),
            formatted("TO", "/job", cells::target).or(Omit),
            formatted("DONE", "", |pin| cells::fraction(pin, "done", "total")),
            column("UNPACKED", "/unpacked").or(Omit),
            formatted("IMAGES AND MODELS", "/job", cells::content_cell).or(Below),
            column("WHY", "/why").or(Below),
            column("UNCONFIRMED", "/unconfirmed").or(Below),
        ],
    },
};

#[derive(Debug, Subcommand)]
pub(crate) enum PinSubcommand {
    /// List the pins
    #[command(alias = "ls")]
    List,
    /// Show the state of a pin on each node
    Show(PinNameArg),
    /// Create a pin
    Create(Box<PinArgs>),
    /// Replace all images and options of a pin
    Replace(Box<PinArgs>),
    /// Remove a pin; nodes keep its images until they need the room
    #[command(alias = "rm")]
    Remove(PinNameArg),
}

#[derive(Debug, Args)]
pub(crate) struct PinNameArg {
    /// Name of the pin
    #[arg(add = live_names::ids(&PINS, "/job/to"))]
    name: String,
}

#[derive(Debug, Args)]
#[command(mut_arg("at_once", |flag| flag.hide(true)))]
#[command(mut_arg("names", |names| names.value_name("IMAGE").help("Images such as debian:12, and models such as hf://team/model")))]
pub(crate) struct PinArgs {
    #[command(flatten)]
    pin: PinNameArg,
    #[command(flatten)]
    names: NameListArgs,
    #[command(flatten)]
    target: JobTargetArgs,
    /// How often a node checks whether a tag has moved [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = crate::flags::seconds)]
    check_every: Option<Duration>,
}

impl PinArgs {
    fn body(&self) -> Result<Value, ClientError> {
        Ok(json!({
            "job": self.target.job_body(&self.names.read()?),
            "check_every_seconds": self.check_every.map(|time| time.as_secs()),
        }))
    }
}

impl PinSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&PINS, NO_FILTER).await?,
            Self::Remove(pin) => api.remove(&PINS, &pin.name).await?,
            Self::Show(pin) => {
                let pin = api.get(&PINS, &pin.name).await?;
                print_items(api, &pin, "name", &cells::content_names(&pin["job"]));
                if let Some(nodes) = pin["unconfirmed"].as_str() {
                    say(format_args!("unconfirmed: {nodes}"));
                }
            }
            Self::Create(args) => {
                let mut body = args.body()?;
                body["name"] = json!(args.pin.name);
                api.output.bare(&api.create(&PINS, &body).await?, "name");
            }
            Self::Replace(args) => {
                let body = args.body()?;
                let pin = api
                    .update(&PINS, &args.pin.name, Method::PUT, |_| body)
                    .await?;
                api.output.bare(&pin, "name");
            }
        }
        Ok(())
    }
}
