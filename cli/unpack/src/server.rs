//! Serves the mirror's connections, and supervises a job for each image.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use darner_proto::pulls::bounded_text;
use darner_service::clock::now_ms;
use darner_service::fast_unpack::{
    HEARTBEAT, MAX_DURATION, SILENCE_TIMEOUT, UnpackEvent, UnpackRequest, receive, send,
};
use darner_service::shutdown::ProcessShutdown;
use darner_service::thread_times::ThreadSampler;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::claims::LayerClaims;
use crate::image::PulledImage;
use crate::job::ImageJob;
use crate::node::SuitableNode;
use crate::transfer::RequestedLayers;
use crate::watchdog::Watchdog;

/// Begins the names of leases, snapshots and ingests.
const NAME: &str = "darner-fast-unpack";
const MAX_CONNECTIONS: usize = 64;
/// A delayed config holds one of containerd's download slots, of which it has three by default.
const MAX_JOBS: usize = 2;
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
    pub log: fn(fmt::Arguments<'_>),
}

#[derive(Debug)]
struct UnpackServer {
    options: FastUnpackOptions,
    /// [`NAME`] with the time of the start.
    name: String,
    next_job: AtomicU64,
    jobs: Semaphore,
    /// The names of the jobs that may still need their leases.
    lease_owners: Mutex<HashSet<String>>,
    claims: LayerClaims,
    requested: RequestedLayers,
    shutdown: ProcessShutdown,
}

/// Accepts connections until the future is dropped. While `shutdown` drains, jobs finish the layers that they have begun.
///
/// # Errors
/// The listener has failed.
pub async fn serve(
    listener: &UnixListener,
    options: FastUnpackOptions,
    shutdown: &ProcessShutdown,
) -> io::Result<()> {
    let server = Arc::new(UnpackServer {
        options,
        name: format!("{NAME}-{}", now_ms()),
        next_job: AtomicU64::new(1),
        jobs: Semaphore::new(MAX_JOBS),
        lease_owners: Mutex::default(),
        claims: LayerClaims::default(),
        requested: RequestedLayers::new(shutdown.clone()),
        shutdown: shutdown.clone(),
    });
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (connection, _) = listener.accept().await?;
        if let Ok(permit) = connections.clone().try_acquire_owned() {
            let server = server.clone();
            shutdown.spawn(async move {
                if let Err(error) = server.answer(connection).await {
                    (server.options.log)(format_args!("a request has failed: {}", reason(&error)));
                }
                drop(permit);
            });
        }
    }
}

impl UnpackServer {
    async fn answer(&self, mut mirror: UnixStream) -> Result<()> {
        match receive(&mut mirror).await? {
            UnpackRequest::Layer { id } => self.requested.deliver(id, mirror),
            UnpackRequest::Image { config } => self.unpack(mirror, config.as_bytes()).await?,
            UnpackRequest::Check => {
                let node = in_time(SuitableNode::check(&self.options)).await;
                send(&mut mirror, &done(0, node.as_ref().err())).await?;
                if let Ok(node) = node {
                    // Leases are left over if this process was killed, or containerd restarted during a job.
                    let is_left_over = |id: &str| {
                        id.rsplit_once('-').is_some_and(|(job, _)| {
                            job.starts_with(NAME) && !self.lease_owners.lock().contains(job)
                        })
                    };
                    timeout(CLEANUP_TIMEOUT, node.containerd.delete_leases(is_left_over)).await??;
                }
            }
        }
        Ok(())
    }

    async fn unpack(&self, mut mirror: UnixStream, config: &[u8]) -> Result<()> {
        let admitted = async {
            const BUSY: &str =
                "other images were being unpacked, and containerd must keep a download slot free";
            let node = SuitableNode::check(&self.options).await?;
            let image = PulledImage::find(&node.containerd, config).await?;
            let permit = self.jobs.try_acquire().map_err(|_| anyhow!(BUSY))?;
            ensure!(
                MAX_JOBS - self.jobs.available_permits() < node.settings.download_slots,
                BUSY
            );
            Ok((node, image, permit))
        };
        let (node, image, permit) = match in_time(admitted).await {
            Ok(admitted) => admitted,
            Err(error) => return Ok(send(&mut mirror, &done(0, Some(&error))).await?),
        };
        let (sender, requests) = mpsc::channel(1);
        let job = ImageJob {
            name: format!(
                "{}-{}",
                self.name,
                self.next_job.fetch_add(1, Ordering::Relaxed)
            ),
            node,
            image,
            claims: &self.claims,
            requested: &self.requested,
            mirror: sender,
            progress: Arc::default(),
            threads: Default::default(),
        };
        self.lease_owners.lock().insert(job.name.clone());
        let error = self.supervise(&job, requests, &mut mirror).await.err();
        drop(permit);
        let layers = job.progress.counts().committed_layers;
        // The mirror may have left.
        let _ = send(&mut mirror, &done(layers, error.as_ref())).await;
        let rest =
            error.map(|error| format!("; the rest is left to containerd: {}", reason(&error)));
        (self.options.log)(format_args!(
            "image {}: unpacked {layers} of {} layers{}",
            job.image.config,
            job.image.layers.len(),
            rest.unwrap_or_default()
        ));
        let cleaned = timeout(CLEANUP_TIMEOUT, job.clean_up()).await;
        self.lease_owners.lock().remove(&job.name);
        cleaned?
    }

    /// Runs the job, passes its requests and its progress to the mirror, and ends it if it should give up.
    async fn supervise(
        &self,
        job: &ImageJob<'_>,
        mut requests: mpsc::Receiver<UnpackEvent>,
        mirror: &mut UnixStream,
    ) -> Result<()> {
        let mut running = timeout(MAX_DURATION, job.run()).boxed();
        let (mut watchdog, mut threads) = (
            Watchdog::new(self.options.min_cores),
            ThreadSampler::default(),
        );
        let (mut heartbeat, mut sampled_at) = (interval(HEARTBEAT), Instant::now());
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        threads.sample();
        loop {
            let event = tokio::select! {
                result = &mut running => return result.context("the image has taken too long")?,
                () = self.shutdown.cancelled() => bail!("the process is stopping"),
                Some(request) = requests.recv() => request,
                _ = heartbeat.tick() => {
                    let counts = job.progress.counts();
                    let elapsed = std::mem::replace(&mut sampled_at, Instant::now()).elapsed();
                    watchdog.check(elapsed, counts, threads.sample())?;
                    job.node.check_room(0)?;
                    UnpackEvent::Progress { layers: counts.committed_layers }
                }
            };
            ensure!(
                send(mirror, &event).await.is_ok(),
                "the pull was cancelled, or the mirror has stopped"
            );
        }
    }
}

async fn in_time<T>(check: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(CHECK_TIMEOUT, check)
        .await
        .map_err(|_| anyhow!("containerd does not respond"))?
}

fn done(layers: u64, error: Option<&anyhow::Error>) -> UnpackEvent {
    UnpackEvent::Done {
        layers,
        reason: error.map(reason),
    }
}

fn reason(error: &anyhow::Error) -> String {
    bounded_text(&format!("{error:#}"))
}
