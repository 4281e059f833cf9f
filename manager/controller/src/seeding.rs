//! Has the seeds fetch the images of rollouts, and of pods that wait for a node.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use darner_api::jobs::{ItemState, Job, JobPhase};
use darner_manager::images::ImageCatalogHandle;
use darner_manager::jobs::{JobError, Jobs, MAX_RUNNING, WORKLOAD_ACTOR};
use darner_service::clock::now_seconds;
use darner_service::telemetry::with_causes;

use super::rollouts::{AwaitedImage, SeedProgress};

/// No job is started while so many run, so that they cannot crowd out the jobs of people.
const MAX_JOBS: usize = MAX_RUNNING / 4;

pub(super) struct ImageSeeder {
    jobs: Jobs,
    images: ImageCatalogHandle,
    progress: HashMap<AwaitedImage, SeedProgress>,
    /// The ids of the jobs that have not ended.
    running: BTreeMap<AwaitedImage, String>,
}

impl ImageSeeder {
    pub(super) fn new(jobs: Jobs, images: ImageCatalogHandle) -> Self {
        Self {
            jobs,
            images,
            progress: HashMap::new(),
            running: BTreeMap::new(),
        }
    }

    /// A private image on a mirror does not wait for the seeds, which may take several seconds to
    /// say that they lack credentials. A public one waits, so that its pulls need no pull secret.
    pub(super) fn progress(&self, image: &AwaitedImage) -> SeedProgress {
        let of_seeds = self.progress.get(image).copied();
        match of_seeds.unwrap_or(SeedProgress::Fetching) {
            held @ SeedProgress::Held(_) => held,
            other => self
                .size_on_mirrors(image, other == SeedProgress::Fetching)
                .map_or(other, SeedProgress::OnMirror),
        }
    }

    fn size_on_mirrors(&self, image: &AwaitedImage, must_be_private: bool) -> Option<u64> {
        let (name, architecture) = (image.image.parse().ok()?, image.architecture.as_deref());
        self.images
            .with_state(|catalog| catalog.size_if_held(&name, architecture, must_be_private))
    }

    /// Starts one more job, and follows the others. The job for an image that is neither wanted nor
    /// `is_in_use` is cancelled.
    pub(super) async fn follow(
        &mut self,
        wanted: &BTreeSet<AwaitedImage>,
        is_in_use: impl Fn(&str) -> bool,
    ) {
        self.progress.retain(|image, _| wanted.contains(image));
        for (image, id) in std::mem::take(&mut self.running) {
            let job = if wanted.contains(&image) || is_in_use(&image.image) {
                self.jobs.get(&id).await.map_err(JobError::from)
            } else {
                self.jobs.cancel(&id, &actor(&image)).await.map(Some)
            };
            match job {
                Ok(job) => self.note(image, job),
                Err(_) => drop(self.running.insert(image, id)),
            }
        }
        let is_new = |image: &&AwaitedImage| {
            !self.progress.contains_key(image) && !self.running.contains_key(image)
        };
        let Some(next) = wanted
            .iter()
            .find(is_new)
            .filter(|_| self.jobs.running() < MAX_JOBS)
        else {
            return;
        };
        let job = self.start(next).await.unwrap_or_else(|error| {
            if !matches!(error, JobError::NoTargets) {
                let (error, image) = (with_causes(&error), &next.image);
                tracing::warn!(
                    error,
                    image,
                    "the seeds do not fetch the image of a workload"
                );
            }
            None
        });
        self.note(next.clone(), job);
    }

    /// All managers arrive at the same job within an hour.
    async fn start(&self, wanted: &AwaitedImage) -> Result<Option<Job>, JobError> {
        // The kubelet will report a wrong name.
        let Ok(image) = wanted.image.parse() else {
            return Ok(None);
        };
        let architecture = wanted.architecture.as_ref();
        let platform = architecture.and_then(|it| format!("linux/{it}").parse().ok());
        let (actor, hour) = (actor(wanted), (now_seconds() / 3600).to_string());
        let job = self
            .jobs
            .preheat_seeds(image, platform, &actor, &hour)
            .await?;
        match job.phase() {
            JobPhase::Cancelled => self.jobs.retry(&job.id, &actor).await.map(Some),
            _ => Ok(Some(job)),
        }
    }

    fn note(&mut self, image: AwaitedImage, job: Option<Job>) {
        let mut items = job.iter().flat_map(|job| &job.items);
        let progress = match items.find(|item| item.state == ItemState::Done) {
            Some(item) => SeedProgress::Held(item.held.total_bytes),
            None if job.as_ref().is_some_and(|job| !job.is_ended()) => SeedProgress::Fetching,
            None => SeedProgress::Unable,
        };
        if let Some(job) = job.filter(|job| !job.is_ended()) {
            self.running.insert(image.clone(), job.id);
        }
        self.progress.insert(image, progress);
    }
}

fn actor(image: &AwaitedImage) -> String {
    format!("{WORKLOAD_ACTOR}{}", image.namespace)
}
