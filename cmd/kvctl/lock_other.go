//go:build !linux

package main

import (
	"context"

	"github.com/kvd-io/kvd/client"
)

func runLocked(context.Context, *client.Lock, []string) error {
	return usagef("lock requires Linux")
}
