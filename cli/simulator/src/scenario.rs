//! What to simulate, as flags of a command line.

use std::time::Duration;

use bytesize::ByteSize;
use darner_service_settings::values;

use crate::fault::{self, SimFault};

/// Stays within the scheduler's limit of nodes.
const MAX_PEERS: u64 = 19_000;

// Not a doc comment: clap would show it as the help of the command that includes these flags.
#[derive(Debug, Clone, clap::Args)]
pub struct SimScenario {
    /// Nodes that pull, without seeds
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = parse_peers)]
    pub(crate) peers: usize,
    /// Size of an image
    #[arg(long, value_name = "BYTES", default_value = "1GB", value_parser = parse_size)]
    pub(crate) size: u64,
    /// Layers of an image, all of the same size
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) layers: u16,
    /// Layers that a node pulls at the same time [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) layers_at_once: Option<u16>,
    /// Images; each node pulls one of them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) images: u16,
    /// Downlink of each node and seed
    #[arg(long, value_name = "BYTES/s", default_value = "300MB/s", value_parser = parse_rate)]
    pub(crate) link: u64,
    /// Uplink of each node and seed [default: as --link]
    #[arg(long, value_name = "BYTES/s", value_parser = parse_rate)]
    pub(crate) up_link: Option<u64>,
    /// Seeds, which read from upstream for the others
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(0..=64))]
    pub(crate) seeds: u16,
    /// Schedulers, which divide the layers among them
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) schedulers: u16,
    /// What upstream sends to all readers together
    #[arg(long, value_name = "BYTES/s", default_value = "1GB/s", value_parser = parse_rate)]
    pub(crate) upstream: u64,
    /// Delay of the queue in front of upstream's link when it is full; transfers then lose packets
    #[arg(long, value_name = "TIME", value_parser = fault::parse_time)]
    pub(crate) upstream_queue: Option<Duration>,
    /// The operator's limit on what the seeds read upstream, all together
    #[arg(long, value_name = "BYTES/s", value_parser = parse_rate)]
    pub(crate) seed_limit: Option<u64>,
    /// Upstream ignores range requests and sends whole layers
    #[arg(long)]
    pub(crate) no_ranges: bool,
    /// The images are private, and the seeds have no credentials for them
    #[arg(long)]
    pub(crate) private: bool,
    /// The nodes run containerd: they pass layers through memory, and share them from its files
    #[arg(long)]
    pub(crate) containerd: bool,
    /// Zones, with the same number of nodes
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) zones: u16,
    /// Nodes, among --peers, that have their image at the start; spread over the zones
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) holders: usize,
    /// One-way latency within a zone, and between zones if that is higher
    #[arg(long, value_name = "TIME[,TIME]", default_value = "0.5ms", value_parser = parse_latency)]
    pub(crate) latency: (Duration, Duration),
    /// Time from a request to upstream to its response
    #[arg(long, value_name = "TIME", default_value = "20ms", value_parser = fault::parse_time)]
    pub(crate) upstream_latency: Duration,
    /// How fast a node verifies and writes; containerd's copy counts too [default: no limit]
    #[arg(long, value_name = "BYTES/s", value_parser = parse_rate)]
    pub(crate) store: Option<u64>,
    /// Pieces that a node sends at once
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) upload_slots: u32,
    /// A client on every node reads its layers from the first byte on
    #[arg(long)]
    pub(crate) in_order: bool,
    /// Nodes start at random moments within this time
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = fault::parse_time)]
    pub(crate) join: Duration,
    /// A fault, from the list below; may be given several times
    #[arg(long, value_name = "FAULT", value_parser = str::parse::<SimFault>)]
    pub(crate) fault: Vec<SimFault>,
    /// Seed of the random numbers
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) seed: u64,
}

impl SimScenario {
    /// A title for the plot.
    pub fn title(&self) -> String {
        format!(
            "{} hosts, {}, {} seeds",
            self.peers,
            ByteSize(self.size),
            self.seeds
        )
    }
}

fn parse_peers(text: &str) -> Result<usize, String> {
    let peers: u64 = text.parse().map_err(|_| "it is not a number".to_owned())?;
    let fits = (1..=MAX_PEERS).contains(&peers);
    let peers = usize::try_from(peers).ok().filter(|_| fits);
    peers.ok_or_else(|| format!("it must be from 1 to {MAX_PEERS}, a scheduler's limit"))
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = values::size(text)?.for_flag();
    match size {
        1..=darner_proto::geometry::MAX_SIZE => Ok(size),
        _ => Err("an image is from 1 byte to 1TiB".to_owned()),
    }
}

pub(crate) fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = values::rate(text)?.for_flag();
    if rate < 1000 {
        return Err("a rate is at least 1kB/s".to_owned());
    }
    Ok(rate)
}

fn parse_latency(text: &str) -> Result<(Duration, Duration), String> {
    let (near, far) = text.split_once(',').unwrap_or((text, text));
    let (near, far) = (fault::parse_time(near)?, fault::parse_time(far)?);
    if far < near {
        return Err("the latency between zones must be at least that within a zone".to_owned());
    }
    Ok((near, far))
}
