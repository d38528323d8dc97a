//go:build !linux

package main

import (
	"context"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

func runLocked(context.Context, *core.Lock, []string) error {
	return usagef("lock requires Linux")
}
