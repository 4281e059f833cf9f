//! The plan of a run: the validated flags with their defaults, and the theoretical limit.

use std::time::Duration;

use crate::SimScenario;
use crate::fault::{SimFault, SimNodeFault};
use crate::queue::SimRng;

/// A scheduler grants no lease for this long after its start; pulls begin a little later.
pub(crate) const SETTLE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct SimPlan {
    pub(crate) peers: usize,
    pub(crate) seeds: usize,
    pub(crate) schedulers: u16,
    pub(crate) zones: u16,
    pub(crate) holders: usize,
    /// The bytes of each content, image by image.
    pub(crate) layers: Vec<u64>,
    pub(crate) images: usize,
    /// Bytes per second.
    pub(crate) down: u64,
    pub(crate) up: u64,
    pub(crate) upstream: u64,
    pub(crate) seed_limit: Option<u64>,
    pub(crate) store_rate: Option<u64>,
    pub(crate) slots: u32,
    pub(crate) ranges: bool,
    pub(crate) is_private: bool,
    pub(crate) has_containerd: bool,
    /// Whether any host downloads into a window at some time.
    pub(crate) has_windows: bool,
    pub(crate) in_order: bool,
    /// Layers that a host pulls at a time.
    pub(crate) layers_in_parallel: usize,
    /// Nanoseconds: within a zone, and between zones.
    pub(crate) latency: (u64, u64),
    pub(crate) upstream_latency: u64,
    pub(crate) upstream_queue: Option<u64>,
    pub(crate) join: Duration,
    pub(crate) settle: Duration,
    pub(crate) faults: Vec<SimFault>,
    pub(crate) rng: SimRng,
}

impl SimPlan {
    pub(crate) fn new(args: &SimScenario) -> Result<Self, String> {
        let images = usize::from(args.images);
        let layers = usize::from(args.layers);
        if args.size < (images * layers) as u64 {
            return Err("--size is less than a byte for every layer".to_owned());
        }
        if usize::from(args.zones) > args.peers {
            return Err("--zones must not exceed --peers".to_owned());
        }
        if args.holders >= args.peers {
            return Err("--holders must be less than --peers".to_owned());
        }
        let (near, far) = args.latency;
        Ok(Self {
            peers: args.peers,
            seeds: usize::from(args.seeds),
            schedulers: args.schedulers,
            zones: args.zones,
            holders: args.holders,
            layers: (0..images)
                .flat_map(|_| split(args.size, layers as u64))
                .collect(),
            images,
            down: args.link,
            up: args.up_link.unwrap_or(args.link),
            upstream: args.upstream,
            seed_limit: args.seed_limit,
            store_rate: args.store,
            slots: args.upload_slots,
            ranges: !args.no_ranges,
            is_private: args.private,
            has_containerd: args.containerd,
            has_windows: args.containerd
                || args.fault.iter().any(|fault| {
                    matches!(
                        fault,
                        SimFault::Full(_) | SimFault::Node(SimNodeFault::DiskFills, ..)
                    )
                }),
            in_order: args.in_order || args.containerd,
            layers_in_parallel: args.layers_at_once.map_or(layers, usize::from).max(1),
            latency: (crate::queue::nanos(near), crate::queue::nanos(far)),
            upstream_latency: crate::queue::nanos(args.upstream_latency),
            upstream_queue: args.upstream_queue.map(crate::queue::nanos),
            join: args.join,
            settle: SETTLE,
            faults: args.fault.clone(),
            rng: SimRng::new(args.seed),
        })
    }

    /// Bytes of all images together.
    pub(crate) fn bytes(&self) -> u64 {
        self.layers.iter().sum()
    }

    /// Bytes of one image.
    pub(crate) fn image_bytes(&self) -> u64 {
        self.bytes() / self.images as u64
    }

    /// The rate of the seeds' own way to upstream, if they do not use that of the mirrors.
    pub(crate) fn seed_route(&self) -> Option<u64> {
        let routes = self.faults.iter().filter_map(|fault| match fault {
            SimFault::Route(rate) => Some(*rate),
            _ => None,
        });
        routes.chain(self.seed_limit).min()
    }

    /// How long the slowest client takes to read its image.
    pub(crate) fn time_of_slow_clients(&self) -> Duration {
        let rates = self.faults.iter().filter_map(|fault| match fault {
            SimFault::SlowClients(_, rate) => Some(*rate),
            _ => None,
        });
        Duration::from_secs(
            rates
                .min()
                .map_or(0, |rate| self.image_bytes().div_ceil(rate)),
        )
    }

    /// The least time in seconds that any scheme needs, with the capacity that the faults leave:
    /// every byte leaves upstream once, passes each host's downlink, and is uploaded once for each
    /// host that takes it. Liars download but upload nothing valid; hosts that die or leave are
    /// counted as not there.
    pub(crate) fn bound(&self) -> f64 {
        let image = self.image_bytes() as f64;
        let (mut downloaders, mut uploaders) = (1.0, 1.0);
        let mut seeds = if self.is_private {
            0.0
        } else {
            self.seeds as f64
        };

        for fault in &self.faults {
            match fault {
                SimFault::Die(share, ..) | SimFault::Leave(share, ..) => {
                    downloaders -= share;
                    uploaders -= share;
                }
                SimFault::Slow(share, part) => uploaders -= share * (1.0 - part),
                SimFault::Liars(share) => uploaders -= share,
                SimFault::Boasters(share) => uploaders -= share,
                SimFault::Seed(_) => seeds -= 1.0,
                SimFault::Scheduler(_)
                | SimFault::Upstream(_)
                | SimFault::Pause(..)
                | SimFault::Route(_)
                | SimFault::Full(_)
                | SimFault::SlowClients(..)
                | SimFault::Zone(_)
                | SimFault::Node(..) => {}
            }
        }
        let (up, down) = (self.up as f64, self.down as f64);
        let peers = self.peers as f64;
        let entry = if seeds > 0.0 {
            (self.upstream.min(self.seed_limit.unwrap_or(u64::MAX)) as f64).min(seeds * down)
        } else {
            (self.upstream as f64).min(peers * down)
        };
        let capacity = seeds.max(0.0) * up + peers * uploaders.max(0.0) * up;
        let source = self.bytes() as f64 / entry;
        if self.holders >= self.images {
            let copies = (peers - self.holders as f64) * downloaders;
            return (image / down).max(copies * image / capacity);
        }
        // Without seeds the first copy comes from upstream and not from an uplink.
        let copies = if seeds > 0.0 {
            peers * downloaders
        } else {
            peers * downloaders - 1.0
        };
        source.max(image / down).max(copies * image / capacity)
    }
}

fn split(size: u64, parts: u64) -> impl Iterator<Item = u64> {
    (0..parts).map(move |part| size / parts + u64::from(part < size % parts))
}
