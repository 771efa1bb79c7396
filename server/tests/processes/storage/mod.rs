//! The storage below a node: its cold reads, faults and throttle, and the files of earlier versions.

#[cfg(target_os = "linux")]
mod cold_reads;
mod disk_faults;
mod earlier_versions;
#[cfg(all(feature = "zstd", feature = "tls"))]
mod kept_formats;
mod throttling;
