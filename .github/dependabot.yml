version: 2
updates:
  # The modules require each other, so one pull request updates them all.
  - package-ecosystem: gomod
    directories: ["/", "/**/*"]
    schedule: { interval: weekly }
    groups:
      go: { patterns: ["*"] }
    ignore:
      # Versions after 1.8.0 depend on Apache Arrow, which would slow down every cold build.
      - dependency-name: github.com/Azure/azure-sdk-for-go/sdk/storage/azblob
  - package-ecosystem: pip
    directory: /python
    schedule: { interval: monthly }
    groups:
      python: { patterns: ["*"] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
    groups:
      actions: { patterns: ["*"] }
  - package-ecosystem: docker
    directory: /deploy
    schedule: { interval: monthly }
