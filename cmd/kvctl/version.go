package main

import "github.com/kvd-io/kvd/internal/base/buildinfo"

func init() { version, commit = buildinfo.Complete(version, commit) }
