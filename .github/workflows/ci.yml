# Tests every push and pull request. A tag vVERSION also publishes the release; see CONTRIBUTING.md.
name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.ref_type != 'tag' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # The tests create network namespaces, mounts and loop devices, and leave orphans for init to reap.
      options: --privileged --init --volume /dev:/dev
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/ghcup
        - /usr/share/dotnet:/unused/dotnet
    steps:
      # A runner promises only 14 GB. The build needs none of these SDKs of its image.
      - name: Free disk space
        if: runner.environment == 'github-hosted'
        run: find /unused -mindepth 2 -delete && df -h .
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  build:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: rust:1.100-bookworm
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/ghcup
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space
        if: runner.environment == 'github-hosted'
        run: find /unused -mindepth 2 -delete && df -h .
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the packaging tools
        run: |
          git config --global --add safe.directory "$PWD"
          apt-get update
          apt-get install --yes --no-install-recommends apt-utils binutils-aarch64-linux-gnu dpkg-dev gpg gpg-agent jq \
            libgcc-s1-arm64-cross lintian mmdebstrap qemu-user-static rpm rpmlint
          cargo install --locked cargo-deb@3.8.0 cargo-generate-rpm@0.21.1
          micromamba create --yes --prefix /opt/helm --channel conda-forge kubernetes-helm=4.2.0
          ln -s /opt/helm/bin/helm /usr/local/bin
      # The build scripts of dependencies run before the signing key is present.
      - name: Build the programs
        id: programs
        run: |
          for arch in amd64 arm64; do
            program=$(deploy/build-program "$arch")
            echo "$arch=$program" >>"$GITHUB_OUTPUT"
          done
      - name: Build the release
        env:
          AMD64: ${{ steps.programs.outputs.amd64 }}
          ARM64: ${{ steps.programs.outputs.arm64 }}
          MD99_URL: ${{ vars.MD99_URL }}
          SIGNING_KEY: ${{ secrets.MD99_SIGNING_KEY }}
        run: |
          options=(--amd64 "$AMD64" --arm64 "$ARM64" --image "ghcr.io/${GITHUB_REPOSITORY,,}")
          if [ -n "$SIGNING_KEY" ]; then
            gpg --batch --import <<<"$SIGNING_KEY"
            options+=(--sign "$(gpg --list-secret-keys --with-colons | awk -F: '$1 == "fpr" && !seen++ { print $10 }')")
          fi
          deploy/release "${options[@]}"
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          compression-level: 0

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release-files
      - name: Push the image
        run: |
          version=${GITHUB_REF_NAME#v}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --all "oci-archive:md99-$version-image.tar" "docker://ghcr.io/${GITHUB_REPOSITORY,,}:$version"
      - name: Create the release
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "md99 ${GITHUB_REF_NAME#v}" --generate-notes md99* SHA256SUMS*

  site:
    if: vars.MD99_URL != ''
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ vars.MD99_URL }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Build the manual
        env:
          MD99_URL: ${{ vars.MD99_URL }}
        run: |
          micromamba create --yes --prefix "$RUNNER_TEMP/book" --channel conda-forge mdbook=0.5.2
          PATH=$RUNNER_TEMP/book/bin:$PATH deploy/build-book site
      - uses: actions/download-artifact@v4
        with:
          name: release-files
          path: site
      - uses: actions/upload-pages-artifact@v3
        with:
          path: site
      - uses: actions/deploy-pages@v4
