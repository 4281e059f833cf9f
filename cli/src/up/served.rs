//! What a mirror has served, in one line.

use bytesize::ByteSize;
use darner_proto_reports::figures::Figures;

/// Such as `served 12 requests, 34.5 MiB: store 20.0 MiB, upstream 14.5 MiB`.
pub(super) fn line(figures: &Figures) -> String {
    let served = figures.served;
    let sources = [
        ("store", served.store),
        ("peer", served.peer),
        ("seed", served.seed),
        ("upstream", served.upstream),
    ];
    let parts: Vec<_> = sources
        .iter()
        .filter(|(_, bytes)| *bytes > 0)
        .map(|(source, bytes)| format!("{source} {}", ByteSize::b(*bytes)))
        .collect();
    let separator = if parts.is_empty() { "" } else { ": " };
    format!(
        "served {} requests, {}{separator}{}",
        figures.requests,
        ByteSize::b(served.total()),
        parts.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sources_with_bytes_are_named() {
        let mut figures = Figures::default();
        assert_eq!(line(&figures), "served 0 requests, 0 B");
        figures.requests = 7;
        (figures.served.store, figures.served.upstream) = (1 << 20, 1024);
        let expected = "served 7 requests, 1.0 MiB: store 1.0 MiB, upstream 1.0 KiB";
        assert_eq!(line(&figures), expected);
    }
}
