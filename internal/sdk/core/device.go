package core

import (
	"log/slog"
	"sync"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// WarnOfUnusableDevice writes to the default logger, once per process, if the host has an RDMA device
// that this program can never use. It is for clients that would fall back to TCP unnoticed: one with a
// Logger reports each fallback there, and one that requires RDMA fails.
func WarnOfUnusableDevice(cfg Config) { unusableDevice.warn(cfg, slog.Default()) }

var unusableDevice = deviceWarning{check: checkVerbsLibrary}

type deviceWarning struct {
	check func() error
	once  sync.Once
}

func (w *deviceWarning) warn(cfg Config, log *slog.Logger) {
	wantsVerbs := cfg.Transport == "" || cfg.Transport == kvd.TransportAuto || cfg.Transport == verbs.Provider{}.Name()
	if !wantsVerbs || cfg.Logger != nil || cfg.RequireRDMA {
		return
	}
	w.once.Do(func() {
		if err := w.check(); err != nil {
			log.With(conn.LogSource).Warn("this host has an RDMA device, but reads cannot use it", "err", err)
		}
	})
}

func checkVerbsLibrary() error {
	provider, _ := verbs.FromEnv() // Dial reports invalid settings.
	return provider.CheckLibrary()
}
