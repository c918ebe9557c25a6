#!/usr/bin/env bash
# Starts a cluster on this machine, and replaces the screenshots in ops/images. Needs chromium, npm, python3 and fonts-inter.
set -euo pipefail

cd "$(dirname "$0")/.."
cargo build --workspace --bins
MESARCH_SCREENSHOTS=$PWD/ops/images cargo test --workspace --test main web_ui::screenshots -- --ignored
