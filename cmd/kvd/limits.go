package main

import (
	"errors"
	"time"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// durationLimits holds the valid range of each duration flag. A value outside it is probably a
// typo, and could make a node consider its peers dead, reuse memory during a READ or appear to
// hang.
var durationLimits = map[string]struct{ min, max time.Duration }{
	"replace-after":      {time.Second, year},
	"bootstrap-timeout":  {time.Millisecond, week},
	"bootstrap-delay":    {time.Millisecond, time.Hour},
	"memory-reuse-delay": {100 * time.Millisecond, time.Hour},
	"lock-ttl":           {time.Second, week},
	"state-lease":        {time.Second, time.Hour},
	"chunk-grace":        {100 * time.Millisecond, week},
	"tick":               {time.Millisecond, 10 * time.Second},
	"stop-timeout":       {time.Nanosecond, week},
	"flush-timeout":      {time.Nanosecond, week},

	"origin-request-lifetime": {100 * time.Millisecond, time.Hour},
}

const (
	week = 7 * 24 * time.Hour
	year = 365 * 24 * time.Hour
)

// validateDurations checks flags against durationLimits. It skips zero values, which rejectZeros
// reports.
func validateDurations(fs *pflag.FlagSet) (err error) {
	fs.Visit(func(f *pflag.Flag) {
		limits, ok := durationLimits[f.Name]
		if !ok {
			return
		}
		d, bad := time.ParseDuration(f.Value.String())
		switch {
		case bad == nil && d == 0:
		case bad == nil && d < 0 && limits.min == time.Nanosecond:
			err = errors.Join(err, cliflags.Usagef("%s is %v: must be positive", f.Name, d))
		case bad != nil || d < limits.min || d > limits.max:
			err = errors.Join(err,
				cliflags.Usagef("%s is %s: must be between %v and %v", f.Name, f.Value, limits.min, limits.max))
		}
	})
	return err
}
