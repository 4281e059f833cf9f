//! Serves the mirror's connections, and supervises a job for each image.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Result, anyhow};
use darner_proto::digest::Digest;
use darner_proto_reports::pulls::bounded_text;
use darner_service::clock::now_ms;
use darner_service::fast_unpack::{
    HEARTBEAT, MAX_DURATION, SILENCE_TIMEOUT, UnpackEvent, UnpackObstacle, UnpackRequest,
    cpu_remedy, receive, send,
};
use darner_service::shutdown::ProcessShutdown;
use darner_service::thread_times::ThreadSampler;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::admission;
use crate::board::JobBoard;
use crate::containerd::ContainerdClient;
use crate::image::PulledImage;
use crate::job::ImageJob;
use crate::node::{PullClient, SuitableNode, containerd_process};
use crate::obstacle::{Classify as _, obstacle_of};
use crate::priority::has_own_priority;
use crate::transfer::RequestedLayers;
use crate::watchdog::{ProgressCounts, Watchdog};

/// Begins the names of leases, snapshots and ingests.
const NAME: &str = "darner-fast-unpack";
const MAX_CONNECTIONS: usize = 64;
/// Ends before the mirror's own timeout, so that the mirror learns the cause.
const CHECK_TIMEOUT: Duration = SILENCE_TIMEOUT.saturating_sub(HEARTBEAT);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct FastUnpackOptions {
    /// `None` for the usual places.
    pub containerd_socket: Option<PathBuf>,
    pub containerd_config: Option<PathBuf>,
    /// The directory below which the config file is read.
    pub root: PathBuf,
    /// A job that gets less CPU time leaves its image to containerd.
    pub min_cores: f64,
    /// Whether Docker's pulls are unpacked, beside those of the CRI.
    pub docker: bool,
    pub log: fn(fmt::Arguments<'_>),
}

#[derive(Debug)]
struct UnpackServer {
    options: FastUnpackOptions,
    /// [`NAME`] with the time of the start.
    name: String,
    next_job: AtomicU64,
    clients: Vec<(PullClient, watch::Sender<JobBoard>)>,
    /// The names of the jobs that may still need their leases.
    lease_owners: Mutex<HashSet<String>>,
    requested: RequestedLayers,
    shutdown: ProcessShutdown,
}

/// Accepts connections until the future is dropped. While `shutdown` drains, jobs finish the layers
/// that they have begun.
///
/// # Errors
/// The listener has failed.
pub async fn serve(
    listener: &UnixListener,
    options: FastUnpackOptions,
    shutdown: &ProcessShutdown,
) -> io::Result<()> {
    let clients = [PullClient::Cri]
        .into_iter()
        .chain(options.docker.then_some(PullClient::Docker));
    let server = Arc::new(UnpackServer {
        options,
        name: format!("{NAME}-{}", now_ms()),
        next_job: AtomicU64::new(1),
        clients: clients.map(|it| (it, watch::Sender::default())).collect(),
        lease_owners: Mutex::default(),
        requested: RequestedLayers::new(shutdown.clone()),
        shutdown: shutdown.clone(),
    });
    let starting = server.clone();
    shutdown.spawn(async move {
        // The staged files of a killed process take room that containerd needs now. The mirror's
        // checks try again.
        let _ = starting
            .remove_leftovers(starting.check_nodes().await.0)
            .await;
    });
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (connection, _) = listener.accept().await?;
        if let Ok(permit) = connections.clone().try_acquire_owned() {
            let server = server.clone();
            shutdown.spawn(async move {
                if let Err(error) = server.answer(connection, permit).await {
                    (server.options.log)(format_args!("a request has failed: {}", reason(&error)));
                }
            });
        }
    }
}

impl UnpackServer {
    async fn answer(&self, mut mirror: UnixStream, permit: OwnedSemaphorePermit) -> Result<()> {
        match receive(&mut mirror).await? {
            UnpackRequest::Layer { id, offset } => self.requested.deliver(id, offset, mirror),
            UnpackRequest::Image { config } => {
                self.unpack(mirror, config.as_bytes(), permit).await?
            }
            UnpackRequest::Ping => {
                send(&mut mirror, &done(ProgressCounts::default(), None)).await?
            }
            UnpackRequest::Check => {
                let (nodes, error) = self.check_nodes().await;
                send(
                    &mut mirror,
                    &done(ProgressCounts::default(), error.as_ref()),
                )
                .await?;
                self.remove_leftovers(nodes).await?;
            }
        }
        Ok(())
    }

    /// The error is set if the node suits no client.
    async fn check_nodes(&self) -> (Vec<SuitableNode>, Option<anyhow::Error>) {
        let checks = self
            .clients
            .iter()
            .map(|(client, _)| in_time(SuitableNode::check(&self.options, *client)));
        let (mut nodes, mut errors) = (Vec::new(), Vec::new());
        for checked in join_all(checks).await {
            match checked {
                Ok(node) => nodes.push(node),
                Err(error) => errors.push(error),
            }
        }
        let error = nodes.is_empty().then(|| combined(errors));
        (nodes, error)
    }

    /// Leases are left over if this process was killed, or containerd restarted during a job.
    async fn remove_leftovers(&self, nodes: Vec<SuitableNode>) -> Result<()> {
        let is_left_over = |id: &str| {
            id.rsplit_once('-').is_some_and(|(job, _)| {
                job.starts_with(NAME) && !self.lease_owners.lock().contains(job)
            })
        };
        for node in nodes {
            timeout(CLEANUP_TIMEOUT, node.containerd.delete_leases(is_left_over)).await??;
        }
        Ok(())
    }

    /// Finds the pull that is waiting for this config. Returns its node, a client with its lease,
    /// and its board.
    async fn find_pull(
        &self,
        config: Digest,
    ) -> Result<(SuitableNode, ContainerdClient, &watch::Sender<JobBoard>)> {
        let (reference, mut errors) = (format!("config-{config}"), Vec::new());
        for (client, board) in &self.clients {
            let node = match SuitableNode::check(&self.options, *client).await {
                Ok(node) => node,
                Err(error) => {
                    errors.push(error.classify(UnpackObstacle::UnsuitableNode));
                    continue;
                }
            };
            if let Some(pull) = node.containerd.join_pull(&reference).await? {
                return Ok((node, pull, board));
            }
            let docker = if self.options.docker {
                ""
            } else {
                ", and fast unpacking is off for Docker"
            };
            let error = anyhow!(
                "containerd is not pulling this image into the namespace {}{docker}",
                client.namespace()
            );
            errors.push(error.classify(UnpackObstacle::OtherClient));
        }
        Err(combined(errors))
    }

    /// The cores below which containerd would be faster, and containerd's process if it is visible.
    async fn min_cores(&self) -> (f64, Option<i32>) {
        match containerd_process(&self.options).await {
            Some(process) if has_own_priority("/".as_ref(), process) => (0.0, Some(process)),
            process => (self.options.min_cores, process),
        }
    }

    async fn unpack(
        &self,
        mut mirror: UnixStream,
        config: &[u8],
        permit: OwnedSemaphorePermit,
    ) -> Result<()> {
        let (min_cores, containerd) = self.min_cores().await;
        let found = async {
            if min_cores > 0.0 && !spawn_blocking(move || admission::gets_cores(min_cores)).await? {
                let error = anyhow!(
                    "the process gets less than {min_cores} CPU cores; {}",
                    cpu_remedy()
                );
                return Err(error.classify(UnpackObstacle::Cpu));
            }
            let (node, pull, board) = self.find_pull(Digest::sha256(config)).await?;
            let image = PulledImage::find(&pull, config).await;
            Ok((
                node,
                pull,
                board,
                image.classify(UnpackObstacle::UnusualImage)?,
            ))
        };
        let (node, pull, board, image) = match in_time(found).await {
            Ok(found) => found,
            Err(error) => {
                return Ok(
                    send(&mut mirror, &done(ProgressCounts::default(), Some(&error))).await?,
                );
            }
        };
        let ((sender, requests), id) = (
            mpsc::channel(1),
            self.next_job.fetch_add(1, Ordering::Relaxed),
        );
        let job = ImageJob {
            id,
            name: format!("{}-{id}", self.name),
            node,
            pull,
            image,
            board,
            requested: &self.requested,
            why_streamed: Mutex::default(),
            mirror: sender,
            progress: Arc::default(),
            threads: Default::default(),
            extractions: Mutex::default(),
            stop: Default::default(),
        };
        self.lease_owners.lock().insert(job.name.clone());
        let error = self
            .supervise(
                &job,
                requests,
                &mut mirror,
                Watchdog::new(min_cores),
                containerd,
            )
            .await
            .err();
        board.send_modify(|board| board.end(id));
        let counts = job.progress.counts();
        // The mirror may have left.
        let _ = send(&mut mirror, &done(counts, error.as_ref())).await;
        let rest =
            error.map(|error| format!("; the rest is left to containerd: {}", reason(&error)));
        let streamed = job.why_streamed.lock().take();
        let streamed = streamed.map(|why| format!("; layers were copied through gRPC: {why}"));
        (self.options.log)(format_args!(
            "image {}: unpacked {} of {} layers{}{}",
            job.image.config,
            counts.unpacked_layers(),
            job.image.layers.len(),
            streamed.unwrap_or_default(),
            rest.unwrap_or_default()
        ));
        drop((mirror, permit));
        let cleaned = timeout(CLEANUP_TIMEOUT, job.clean_up()).await;
        self.lease_owners.lock().remove(&job.name);
        cleaned?
    }

    /// Runs the job, passes its requests and its progress to the mirror, and ends it if it should
    /// give up.
    async fn supervise(
        &self,
        job: &ImageJob<'_>,
        mut requests: mpsc::Receiver<UnpackEvent>,
        mirror: &mut UnixStream,
        mut watchdog: Watchdog,
        containerd: Option<i32>,
    ) -> Result<()> {
        let discarded = job.image.layers.iter().filter(|it| !it.is_kept);
        let layers = Vec::from_iter(discarded.map(|it| it.blob.digest));
        // If the mirror has left, the first heartbeat shows that.
        let _ = send(mirror, &UnpackEvent::Discards { layers }).await;
        let mut running = timeout(MAX_DURATION, job.run()).boxed();
        let mut why_stopped = None;
        let (mut threads, mut containerd) = (
            ThreadSampler::default(),
            containerd.map(ThreadSampler::of_process),
        );
        let mut sample = || {
            (
                threads.sample(),
                containerd
                    .as_mut()
                    .map(ThreadSampler::sample)
                    .unwrap_or_default(),
            )
        };
        sample();
        let (mut heartbeat, mut sampled_at) = (interval(HEARTBEAT), Instant::now());
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let event = tokio::select! {
                result = &mut running => {
                    let result = result.unwrap_or_else(|_| Err(anyhow!("the image has taken too long")));
                    return result.map_err(|error| why_stopped.unwrap_or(error));
                }
                () = self.shutdown.cancelled() => return Err(anyhow!("the process is stopping").classify(UnpackObstacle::Unavailable)),
                Some(request) = requests.recv() => request,
                _ = heartbeat.tick() => {
                    let (counts, (own, of_containerd)) = (job.progress.counts(), sample());
                    let elapsed = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
                    watchdog.check_progress(elapsed, counts)?;
                    let cpu = watchdog.check_cpu(elapsed, counts, own, of_containerd);
                    if let Err(error) = cpu.and(job.node.check_room(0)).and(check_place(job, counts)) {
                        why_stopped.get_or_insert(error);
                        job.stop.cancel();
                    }
                    UnpackEvent::Progress { layers: counts.unpacked_layers(), counts: counts.for_metrics() }
                }
            };
            if send(mirror, &event).await.is_err() {
                return Err(anyhow!("the pull was cancelled, or the mirror has stopped"));
            }
        }
    }
}

/// Reports the job's progress to the board, and fails if the job must give up its place.
fn check_place(job: &ImageJob<'_>, counts: ProgressCounts) -> Result<()> {
    if counts.received > counts.expected / 2 {
        job.board.send_modify(|board| board.half_done(job.id));
    }
    if job.board.borrow().must_yield(Instant::now(), job.id) {
        return Err(
            anyhow!("a larger image has taken its download slot").classify(UnpackObstacle::Busy)
        );
    }
    Ok(())
}

async fn in_time<T>(check: impl Future<Output = Result<T>>) -> Result<T> {
    let late = || anyhow!("containerd does not respond").classify(UnpackObstacle::Unavailable);
    timeout(CHECK_TIMEOUT, check).await.map_err(|_| late())?
}

/// One error for all clients. It begins with Docker's, since a user has asked for that one.
fn combined(errors: Vec<anyhow::Error>) -> anyhow::Error {
    let mut texts = Vec::from_iter(errors.iter().rev().map(|error| format!("{error:#}")));
    texts.dedup();
    anyhow!(texts.join("; ")).classify(errors.last().map_or(UnpackObstacle::Other, obstacle_of))
}

fn done(counts: ProgressCounts, error: Option<&anyhow::Error>) -> UnpackEvent {
    UnpackEvent::Done {
        layers: counts.unpacked_layers(),
        counts: counts.for_metrics(),
        reason: error.map(reason),
        // Without an error, containerd has unpacked the other layers for another pull.
        obstacle: Some(error.map_or(UnpackObstacle::Shared, obstacle_of)),
    }
}

fn reason(error: &anyhow::Error) -> String {
    bounded_text(&format!("{error:#}"))
}
