# Runs a command as root on Debian 12. This workflow has not run yet; only actionlint has checked it.
name: Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      timeout-minutes:
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Free disk space
        run: sudo rm -rf /opt/hostedtoolcache /usr/local/.ghcup /usr/local/lib/android /usr/share/dotnet /usr/share/swift

      - name: Build the image
        run: docker build --tag mesarch-ci .ci

      # The tests create namespaces and control groups, and start their own Docker Engines. The key `container` would give
      # their agents the runner's engine. The temporary folders are volumes, because overlayfs cannot write to another overlayfs.
      - name: Run the command
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          docker run --rm --init --privileged --cgroupns=host --shm-size=2g \
            --volume "$PWD:/source" --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /var/tmp \
            mesarch-ci sh -c "$COMMAND"

      - name: Keep the report of the soak test
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v6
        with:
          name: soak
          path: target/soak
          if-no-files-found: ignore
