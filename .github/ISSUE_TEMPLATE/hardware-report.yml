name: Hardware report
description: Tell us how kvd does on your RDMA cards, whether it passes or fails.
title: "Hardware report: "
body:
  - type: markdown
    attributes:
      value: |
        kvd has been tested only on software RDMA devices, so every report from real cards helps. Run this on
        hosts that have `kvd` and `kvctl`. It needs SSH but no cluster, and does not touch a running one.

        ```sh
        kvctl bench --hosts gpu1,gpu2,gpu3 --require-rdma --file kvd-report.json
        ```

        With only two hosts, pass `--hosts gpu1,gpu2,gpu1:7460`. The guide `docs/operating/rdma.md` explains the output.

        The report has each card's model, firmware and driver, and the hosts' names and addresses. It has no
        tokens, certificates, keys or values.
  - type: textarea
    id: summary
    attributes:
      label: Summary
      description: Paste the end of the output, from the line `== Summary`.
      render: text
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Full report
      description: Drag `kvd-report.json` here. You may first replace the names and addresses in it.
  - type: textarea
    id: setup
    attributes:
      label: Hosts and network
      description: What the report cannot see, such as the cloud instance type or server model, and the switches.
      placeholder: Azure ND96isr H100 v5, InfiniBand NDR, in containers under Slurm
