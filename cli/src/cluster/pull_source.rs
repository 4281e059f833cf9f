//! Where `darner pulls`, `savings` and `disk` get their answers: from the manager, or from a single mirror.
//!
//! A mirror sends its plain records and totals. The manager's own code turns them into the API's answers.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use darner_manager::pulls::query::{PeriodQuery, PullQuery};
use darner_manager::pulls::totals::{BypassList, Savings};
use darner_manager::pulls::views::{DiskView, PullView};
use darner_proto::id::HostId;
use darner_proto::pulls::{DISK_PATH, NodePulls, PULLS_PATH, PullId, TOKEN_FILE};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use reqwest::{Method, StatusCode, Url};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::client::{ClientError, ManagerApiClient, env_directory, login_file};
use super::paths;
use crate::pull::client::parse_mirror;
use crate::run::say;

pub(super) const PULLS: &str = "/api/v1/pulls";
const LOCAL_MIRROR: &str = "http://127.0.0.1:7420";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct PullSourceFlags {
    /// Ask this mirror instead of the manager [default without a login: http://127.0.0.1:7420]
    #[arg(long, global = true, display_order = 98, value_name = "URL", value_parser = parse_mirror)]
    via: Option<Box<Url>>,
    /// That mirror's data_dir, whose token shows private names [default: /var/lib/darner or ~/.local/state/darner]
    #[arg(long, global = true, display_order = 99, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub(super) enum PullSource {
    Manager(ManagerApiClient),
    Mirror(MirrorRecordsClient),
}

pub(super) struct MirrorRecordsClient {
    url: String,
    token: Option<String>,
}

impl PullSourceFlags {
    /// The manager, unless a flag names a mirror or the user has never logged in.
    pub(super) fn open(&self, login: Option<&Path>) -> Result<PullSource, ClientError> {
        if self.via.is_none() && self.data_dir.is_none() && login_file(login).is_ok() {
            match ManagerApiClient::logged_in(login) {
                Err(ClientError::NoLogin) if login.is_none() => {}
                client => return client.map(PullSource::Manager),
            }
        }
        self.mirror().map(PullSource::Mirror)
    }

    pub(super) fn mirror(&self) -> Result<MirrorRecordsClient, ClientError> {
        let token = match &self.data_dir {
            Some(directory) => {
                let path = directory.join(TOKEN_FILE);
                let unreadable = |error| {
                    ClientError::Usage(format!(
                        "--data-dir: {} cannot be read: {error}",
                        path.display()
                    ))
                };
                Some(fs::read_to_string(&path).map_err(unreadable)?)
            }
            // This host's token goes to no other host unasked.
            None if self.via.as_deref().is_none_or(is_loopback) => default_token(),
            None => None,
        };
        let url = self.via.as_deref().map_or(LOCAL_MIRROR, Url::as_str);
        Ok(MirrorRecordsClient {
            url: url.trim_end_matches('/').to_owned(),
            token,
        })
    }
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The newest token in the default data directories: each start of a mirror writes one.
fn default_token() -> Option<String> {
    let home = || Some(env_directory("HOME")?.join(".local/state"));
    let states = env_directory("XDG_STATE_HOME")
        .or_else(home)
        .into_iter()
        .chain(["/var/lib".into()]);
    let tokens = states.filter_map(|state| {
        let path = state.join("darner").join(TOKEN_FILE);
        Some((
            fs::metadata(&path).ok()?.modified().ok()?,
            fs::read_to_string(path).ok()?,
        ))
    });
    tokens.max().map(|(_, token)| token)
}

impl PullSource {
    /// The first pulls that match, and whether there are more.
    pub(super) async fn pulls(&self, query: &PullQuery) -> Result<(Vec<Value>, bool), ClientError> {
        let filter = query.filter(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => {
                let mut page = ask(client, PULLS, query).await?;
                Ok((typed(page["items"].take())?, !page["next"].is_null()))
            }
            Self::Mirror(mirror) => {
                let mut pulls = mirror.pulls().await?;
                filter.apply(&mut pulls);
                let limit = query.limit.unwrap_or(usize::MAX);
                let has_more = pulls.len() > limit;
                let pulls = pulls.into_iter().take(limit);
                Ok((
                    pulls.map(|it| json!(it.without_layers())).collect(),
                    has_more,
                ))
            }
        }
    }

    pub(super) async fn pull(&self, id: PullId) -> Result<PullView, ClientError> {
        match self {
            Self::Manager(client) => typed(client.get(&format!("{PULLS}/{id}")).await?),
            Self::Mirror(mirror) => {
                let mut pulls = mirror.pulls().await?.into_iter();
                pulls
                    .find(|pull| pull.record.id == id)
                    .ok_or_else(|| ClientError::Refused {
                        status: StatusCode::NOT_FOUND,
                        detail: format!("this mirror has no record of a pull with the id {id}"),
                    })
            }
        }
    }

    pub(super) async fn bypasses(&self, query: &PeriodQuery) -> Result<Value, ClientError> {
        let period = query.period(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => ask(client, "/api/v1/bypasses", query).await,
            Self::Mirror(mirror) => {
                let problems = mirror.records().await?.problems;
                Ok(json!(BypassList::of_node(
                    period,
                    &problems,
                    query.limit.unwrap_or(usize::MAX)
                )))
            }
        }
    }

    pub(super) async fn savings(&self, query: &PeriodQuery) -> Result<Value, ClientError> {
        let period = query.period(now_ms()).map_err(ClientError::Usage)?;
        match self {
            Self::Manager(client) => ask(client, "/api/v1/savings", query).await,
            Self::Mirror(mirror) => {
                let traffic = mirror.records().await?.traffic;
                if traffic
                    .iter()
                    .any(|it| it.fetched.total() > it.fetched.registry)
                {
                    say(format_args!(
                        "note: what other nodes read upstream for this one is not deducted"
                    ));
                }
                Ok(json!(Savings::of_node(
                    period,
                    &traffic,
                    query.limit.unwrap_or(usize::MAX)
                )))
            }
        }
    }

    pub(super) async fn disk(&self, node: &HostId) -> Result<DiskView, ClientError> {
        let disk = match self {
            Self::Manager(client) => {
                typed(client.get(&format!("{}/{node}/disk", paths::NODES)).await?)?
            }
            Self::Mirror(mirror) => mirror.disk().await?,
        };
        match disk.node == node.as_str() {
            true => Ok(disk),
            false => Err(ClientError::Usage(format!(
                "this mirror is {}; for {node}, ask the manager after darner login",
                disk.node
            ))),
        }
    }
}

async fn ask(
    client: &ManagerApiClient,
    path: &str,
    query: &impl Serialize,
) -> Result<Value, ClientError> {
    client
        .json(client.request(Method::GET, path).query(query))
        .await
}

fn typed<T: DeserializeOwned>(response: Value) -> Result<T, ClientError> {
    serde_json::from_value(response).map_err(|error| {
        ClientError::Usage(format!(
            "the manager's response cannot be read: {error}; use the same version of darner"
        ))
    })
}

impl MirrorRecordsClient {
    pub(super) async fn disk(&self) -> Result<DiskView, ClientError> {
        let records: NodePulls = self.get(PULLS_PATH).await?;
        Ok(DiskView::new(
            records.node,
            now_ms(),
            self.get(DISK_PATH).await?,
        ))
    }

    async fn pulls(&self) -> Result<Vec<PullView>, ClientError> {
        let NodePulls { node, items, .. } = self.records().await?;
        Ok(items
            .into_iter()
            .map(|record| PullView::new(node.clone(), record))
            .collect())
    }

    async fn records(&self) -> Result<NodePulls, ClientError> {
        let records: NodePulls = self.get(PULLS_PATH).await?;
        say(format_args!("note: only {}, since its start", records.node));
        if records.hidden > 0 {
            say(format_args!(
                "note: records with private names are hidden ({}); run this as the mirror's user, with --data-dir",
                records.hidden
            ));
        }
        Ok(records)
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        // The token is for the mirror only.
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none());
        let http = http
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(ClientError::Http)?;
        let mut request = http.get(format!("{}{path}", self.url));
        if let Some(token) = &self.token {
            request = request.bearer_auth(token.trim());
        }
        let failed = |error: reqwest::Error| ClientError::MirrorUnreachable {
            mirror: self.url.clone(),
            why: with_causes(&error.without_url()),
        };
        let response = request.send().await.map_err(failed)?;
        match response.status() {
            StatusCode::OK => response.json().await.map_err(failed),
            status => Err(ClientError::Refused {
                status,
                detail: format!(
                    "the mirror at {} shows no records; it must run this version, and other hosts need --data-dir",
                    self.url
                ),
            }),
        }
    }
}
