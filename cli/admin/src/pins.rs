//! `darner pin`: images and models that nodes should always have.

use std::time::Duration;

use clap::{Args, Subcommand};
use darner_api::pins::{ImagePin, NewPin, PinPlan};
use darner_cli_client::output::say;
use reqwest::Method;

use super::client::{ClientError, NO_FILTER, parse_name};
use super::collection::{ApiCollection, ApiSession};
use super::job_tables::print_items;
use super::job_target::JobTargetArgs;
use super::name_list::NameListArgs;
use super::table::ColumnFit::{Below, Keep, Omit};
use super::table::{CliTable, column};
use super::with_json::WithJson;
use super::{cells, live_names};

const PINS: ApiCollection<ImagePin> = ApiCollection {
    path: "/api/v1/pins",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("NAME", Keep, |it| it.name.clone()),
            column("TO", Omit, |it| cells::target(&it.job.to, it.job.unpack)),
            column("DONE", Keep, |it| cells::fraction(it.done, it.total)),
            column("UNPACKED", Omit, |it| it.unpacked.to_string()),
            column("IMAGES AND MODELS", Below, |it| {
                cells::content_cell(&it.job)
            }),
            column("WHY", Below, |it| cells::optional(&it.why)),
            column("UNCONFIRMED", Below, |it| cells::optional(&it.unconfirmed)),
        ],
    },
};

#[derive(Debug, Subcommand)]
pub enum PinSubcommand {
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
    #[command(visible_alias = "rm", alias = "delete")]
    Remove(PinNameArg),
}

#[derive(Debug, Args)]
pub struct PinNameArg {
    /// Name of the pin
    #[arg(add = live_names::ids(&PINS, |it| it.job.to.clone()))]
    name: String,
}

#[derive(Debug, Args)]
#[command(mut_arg("at_once", |flag| flag.hide(true)))]
#[command(mut_arg("names", |names| names.value_name("IMAGE").help("Images such as debian:12, and models such as hf://team/model")))]
pub struct PinArgs {
    #[command(flatten)]
    pin: PinNameArg,
    #[command(flatten)]
    names: NameListArgs,
    #[command(flatten)]
    target: JobTargetArgs,
    /// How often a node checks whether a tag has moved [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = darner_cli_client::flags::seconds)]
    check_every: Option<Duration>,
}

impl PinArgs {
    fn body(&self) -> Result<PinPlan, ClientError> {
        Ok(PinPlan {
            job: self.target.job_body(&self.names.read()?),
            check_every_seconds: self.check_every.map(|time| time.as_secs()),
        })
    }
}

fn warn(pin: &ImagePin) {
    if let Some(why) = &pin.why {
        say(format_args!("warning: {}", cells::printable(why)));
    }
}

impl PinSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&PINS, NO_FILTER).await?,
            Self::Remove(pin) => api.remove(&PINS, &pin.name).await?,
            Self::Show(pin) => {
                let pin = api.get(&PINS, &pin.name).await?;
                let names = cells::content_names(&pin.job.images, &pin.job.files);
                api.output.custom(&pin, &pin.name, || {
                    let items = pin.parts("/items", pin.items.as_deref().unwrap_or_default());
                    print_items(items, &names, &pin.digests);
                });
                warn(&pin);
                if let Some(nodes) = &pin.unconfirmed {
                    say(format_args!("unconfirmed: {nodes}"));
                }
            }
            Self::Create(args) => {
                let plan = args.body()?;
                let body = NewPin {
                    name: parse_name(&args.pin.name)?,
                    job: plan.job,
                    check_every_seconds: plan.check_every_seconds,
                };
                let pin: WithJson<ImagePin> = api.create(&PINS, &body).await?;
                api.output.bare(&pin, &pin.name);
                warn(&pin);
            }
            Self::Replace(args) => {
                let body = args.body()?;
                let pin = api
                    .update(&PINS, &args.pin.name, Method::PUT, |_| body)
                    .await?;
                api.output.bare(&pin, &pin.name);
                warn(&pin);
            }
        }
        Ok(())
    }
}
