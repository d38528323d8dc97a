package main

import (
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/pflag"
)

// ignoreSIGTERM is the setting of --ignore-sigterm. A Go program cannot inherit an ignored SIGTERM
// from its parent, so a wrapper script is not enough.
type ignoreSIGTERM bool

func (i *ignoreSIGTERM) define(fs *pflag.FlagSet) {
	fs.BoolVar((*bool)(i), "ignore-sigterm", false,
		"stop only on SIGINT, to keep serving a job whose scheduler sends SIGTERM to all of its processes")
}

func (i ignoreSIGTERM) apply() {
	if i {
		signal.Ignore(syscall.SIGTERM)
	}
}

// stopSignals returns the signals that ask this process to stop.
func stopSignals() []os.Signal {
	if signal.Ignored(syscall.SIGTERM) {
		return []os.Signal{os.Interrupt}
	}
	return []os.Signal{os.Interrupt, syscall.SIGTERM}
}
