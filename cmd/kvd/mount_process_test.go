//go:build linux

package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestResumeDelay(t *testing.T) {
	require.Equal(t, time.Second, resumeDelay(0, kvd.ErrUnknownRevision), "the revision may be back at once")
	require.Equal(t, maxFindInterval, resumeDelay(1000, kvd.ErrUnknownRevision))
	require.Equal(t, time.Second, resumeDelay(1000, kvd.ErrUnavailable))
}
