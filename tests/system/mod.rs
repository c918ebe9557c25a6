//! System tests with real Docker Engines, networks, kernels, Chromium and Prometheus.

mod cgroup2;
mod docker;
mod hardened;
mod monitoring;
pub(crate) mod scenarios;
mod soak;
mod web_ui;
