package core

import (
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestUnusableDeviceIsReportedOnce(t *testing.T) {
	var out strings.Builder
	log := slog.New(slog.NewTextHandler(&out, nil))

	usable := deviceWarning{check: func() error { return nil }}
	usable.warn(Config{}, log)
	require.Empty(t, out.String())

	cause := errors.New("built without cgo")
	unusable := deviceWarning{check: func() error { return cause }}
	for name, cfg := range map[string]kvd.Config{
		"own logger":        {Logger: slog.New(slog.DiscardHandler)},
		"RDMA required":     {RequireRDMA: true},
		"another transport": {Transport: kvd.TransportGRPC},
	} {
		unusable.warn(Config{Config: cfg}, log)
		require.Empty(t, out.String(), name)
	}

	unusable.warn(Config{}, log)
	unusable.warn(Config{}, log)
	require.Equal(t, 1, strings.Count(out.String(), cause.Error()))
}
