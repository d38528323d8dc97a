package simnic

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/base/clock"
)

// Range is a uniform distribution over [Min, Max]. A Max below Min is treated as Min.
type Range struct{ Min, Max time.Duration }

// Config configures a Fabric. The zero value has no delays or faults.
type Config struct {
	// Seed determines all random choices.
	Seed uint64
	// Clock defaults to clock.System.
	Clock clock.Clock
	// Stepped disables the background goroutine. The caller runs events with Step.
	Stepped bool

	// Delay is the latency from Post to the first READ, Gap the time between READs of a batch, and
	// Return the latency from the last READ to completion.
	Delay, Gap, Return Range

	// TearOneIn splits one in every N READs into up to four pieces, which execute in random order
	// with Pause between them. Zero disables tearing.
	TearOneIn int
	Pause     Range

	// LoseOneIn and RevokeOneIn drop or revoke the connection on one in every N READs, notifying
	// both sides. Zero disables the fault.
	LoseOneIn, RevokeOneIn int

	// Mapped simulates shared memory: a killed target's memory stays readable, and liveness is
	// checked after each batch, as in package shm. If Mapped is set, Ended is the delay until an
	// idle connection notices that the target was killed.
	Mapped bool
	Ended  Range

	// Timeout is how long a READ waits for an unreachable target before the connection fails. The
	// default is 500ms.
	Timeout time.Duration
	// AcceptTimeout is how long a client has to connect after Accept. The default is 5s.
	AcceptTimeout time.Duration
}

func (c Config) withDefaults() Config {
	c.Clock = cmp.Or(c.Clock, clock.System)
	c.Timeout = cmp.Or(c.Timeout, 500*time.Millisecond)
	c.AcceptTimeout = cmp.Or(c.AcceptTimeout, 5*time.Second)
	return c
}

// Validate returns an error if the settings are invalid.
func (c Config) Validate() error {
	for name, d := range map[string]time.Duration{
		"Delay.Min": c.Delay.Min, "Gap.Min": c.Gap.Min, "Return.Min": c.Return.Min, "Pause.Min": c.Pause.Min,
		"Ended.Min": c.Ended.Min,
		"Timeout":   c.Timeout, "AcceptTimeout": c.AcceptTimeout,
	} {
		if d < 0 {
			return fmt.Errorf("simnic: %s (%v) must not be negative", name, d)
		}
	}
	for name, n := range map[string]int{
		"TearOneIn": c.TearOneIn, "LoseOneIn": c.LoseOneIn, "RevokeOneIn": c.RevokeOneIn,
	} {
		if n < 0 {
			return fmt.Errorf("simnic: %s (%d) must not be negative", name, n)
		}
	}
	return nil
}
