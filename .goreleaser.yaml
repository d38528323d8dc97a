# Used by internal/tools/release.sh, which provides the variables, completions and notices.
version: 2
project_name: kvd
dist: artifacts/release-work/dist

snapshot:
  version_template: "{{ .Env.RELEASE_VERSION }}"

builds:
  - &build
    id: kvd
    binary: kvd
    main: ./cmd/kvd
    targets: [linux_amd64_v1, linux_arm64_v8.0]
    env: ['CC={{ if eq .Arch "arm64" }}aarch64{{ else }}x86_64{{ end }}-linux-gnu-gcc']
    flags: [-trimpath, -buildvcs=false]
    tags: [pebblegozstd]
    ldflags: ["-s -w -X github.com/kvd-io/kvd/internal/base/buildinfo.commit={{ .Env.COMMIT }}"]
  - <<: *build
    id: kvctl
    binary: kvctl
    main: ./cmd/kvctl
  - <<: *build
    id: kvd-s3
    binary: kvd-s3
    main: ./cmd/kvd-s3

archives:
  - wrap_in_directory: true
    files:
      - LICENSE
      - { src: artifacts/release-work/NOTICES, dst: NOTICES }
      - README.md
      - CHANGELOG.md
      - { src: artifacts/release-work/completions, dst: completions }
      - { src: deploy/systemd, dst: systemd }

nfpms:
  - formats: [deb]
    description: Replicated key-value store and dataset cache with one-sided RDMA reads
    homepage: https://github.com/kvd-io/kvd
    maintainer: The kvd authors
    license: Apache-2.0
    section: database
    dependencies: [libc6, passwd]
    # kvd loads the RDMA libraries at run time and works without them.
    recommends: [libibverbs1, librdmacm1, ibverbs-providers, ca-certificates, fuse3]
    contents:
      - { src: deploy/systemd/kvd.service, dst: /usr/lib/systemd/system/kvd.service }
      - { src: deploy/systemd/kvd-mount@.service, dst: /usr/lib/systemd/system/kvd-mount@.service }
      - { src: deploy/systemd/kvd.yaml, dst: /etc/kvd/kvd.yaml, type: config|noreplace }
      - { src: artifacts/release-work/completions/bash/*, dst: /usr/share/bash-completion/completions/ }
      - { src: artifacts/release-work/completions/zsh/*, dst: /usr/share/zsh/vendor-completions/ }
      - { src: artifacts/release-work/completions/fish/*, dst: /usr/share/fish/vendor_completions.d/ }
      - { src: LICENSE, dst: /usr/share/doc/kvd/copyright }
      - { src: artifacts/release-work/NOTICES, dst: /usr/share/doc/kvd/NOTICES }
      - { src: CHANGELOG.md, dst: /usr/share/doc/kvd/CHANGELOG.md }
    scripts:
      postinstall: deploy/debian/postinst
      preremove: deploy/debian/prerm

sboms:
  - artifacts: archive

checksum:
  disable: true # release.sh also covers the wheels and the chart
