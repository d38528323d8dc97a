# A tag publishes a release. Started by hand, this workflow only builds one.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  check:
    strategy:
      matrix:
        steps: ["", vulncheck]
    uses: ./.github/workflows/ci.yml
    with:
      steps: ${{ matrix.steps }}

  files:
    # The binaries need a glibc at least as new as the one they are built with.
    runs-on: ubuntu-22.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: { fetch-depth: 0 }
      - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        # go.mod names the oldest release, which lacks the fixes that govulncheck has seen.
        with: { go-version: "1.26", check-latest: true }
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with: { init-shell: none }
      - run: |
          sudo apt-get update
          sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross python3-venv
      - name: Check that the tag is the version's number
        if: github.ref_type == 'tag'
        run: |
          version=$(cat internal/base/buildinfo/VERSION)
          test "$GITHUB_REF_NAME" = "v$version"
          echo "RELEASE_VERSION=$version" >>"$GITHUB_ENV"
      - run: make release
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: { name: files, path: artifacts/release }

  image:
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with: { fetch-depth: 0 }
      - run: make image IMAGE=kvd:${{ matrix.arch }}
      - run: docker save --output image-${{ matrix.arch }}.tar kvd:${{ matrix.arch }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: { name: "image-${{ matrix.arch }}", path: "image-${{ matrix.arch }}.tar" }

  publish:
    if: github.event_name == 'push'
    needs: [check, files, image]
    runs-on: ubuntu-latest
    environment: release
    permissions:
      contents: write
      packages: write
      id-token: write # PyPI's trusted publishing
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
      - name: Push the image and the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "image-$arch/image-$arch.tar"
            docker tag "kvd:$arch" "$IMAGE:$version-$arch"
            docker push "$IMAGE:$version-$arch"
          done
          docker buildx imagetools create --tag "$IMAGE:$version" "$IMAGE:$version-amd64" "$IMAGE:$version-arm64"
          helm push "files/kvd-$version.tgz" "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
      - run: mkdir dist && cp files/*.whl dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
        with: { skip-existing: true } # so that the job can be repeated if its last step fails
      - run: gh release create "$GITHUB_REF_NAME" --prerelease="$PRERELEASE" --notes-file CHANGELOG.md files/*
        env:
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
