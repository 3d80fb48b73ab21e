# Turns a version's tag into an image and a draft release, and attests both.
# See docs/internals/release.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      image: ${{ steps.image.outputs.name }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: packaging/notes "$GITHUB_REF_NAME"
      - name: Name the image, in lower case as registries require
        id: image
        run: echo "name=${IMAGE,,}" >>"$GITHUB_OUTPUT"
        env:
          IMAGE: ${{ vars.IMAGE || format('ghcr.io/{0}', github.repository) }}

  checks:
    needs: tag
    uses: ./.github/workflows/ci.yml

  build:
    needs: tag
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    container:
      # The binary includes this image's glibc, so the tag must follow Debian's security fixes.
      image: rust:bookworm
      # packaging/test creates namespaces and mounts.
      options: --init --privileged
    env:
      IMAGE: ${{ needs.tag.outputs.image }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: packaging/release --image "$IMAGE"
      - run: packaging/test --image "$IMAGE" --binaries target/dist
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.architecture }}
          path: target/packages
          if-no-files-found: error

  # The jobs that may write compile nothing, so no dependency's code runs with their tokens.
  image:
    needs: [tag, checks, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    outputs:
      digest: ${{ steps.push.outputs.digest }}
    env:
      IMAGE: ${{ needs.tag.outputs.image }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: target
      - run: packaging/merge target/packages target/packages-{amd64,arm64}
      # As root, because Ubuntu restricts the user namespaces that buildah needs otherwise.
      - name: Log in to the registry
        run: sudo buildah login --username "$NAME" --password-stdin "${IMAGE%%/*}" <<<"$PASSWORD"
        env:
          # GitHub's token never goes to the registry of the variable IMAGE.
          NAME: ${{ !vars.IMAGE && github.actor || secrets.REGISTRY_USER }}
          PASSWORD: ${{ !vars.IMAGE && github.token || secrets.REGISTRY_PASSWORD }}
      - name: Build and push the image
        id: push
        run: |
          digest=$(sudo packaging/image target/packages "docker://$IMAGE:${GITHUB_REF_NAME#v}" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA")
          echo "digest=$digest" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ env.IMAGE }}
          subject-digest: ${{ steps.push.outputs.digest }}

  draft:
    needs: [tag, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: target
      - run: packaging/merge target/packages target/packages-{amd64,arm64}
      - uses: actions/attest-build-provenance@v4
        with:
          subject-path: target/packages/*
      - name: Create the draft
        run: |
          tag=$GITHUB_REF_NAME
          packaging/notes "$tag" --links "$GITHUB_SERVER_URL/$GH_REPO/blob/$tag" >target/notes.md
          printf '\n### Image\n\n    %s\n' "$IMAGE:${tag#v}@$DIGEST" >>target/notes.md
          gh release create "$tag" target/packages/* --draft --verify-tag \
            --prerelease="$PRERELEASE" --title "Jangada ${tag#v}" --notes-file target/notes.md
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          IMAGE: ${{ needs.tag.outputs.image }}
          DIGEST: ${{ needs.image.outputs.digest }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
