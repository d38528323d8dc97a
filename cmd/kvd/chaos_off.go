//go:build !chaos

package main

import (
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/server"
)

// chaosSettings is empty in builds without the chaos tag.
type chaosSettings struct{}

func (chaosSettings) define(*pflag.FlagSet) {}

func (chaosSettings) setup(*server.Config) (stop func(), err error) { return func() {}, nil }
