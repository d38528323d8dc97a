package main

import (
	"log/slog"
	"os"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/logutil"
)

func (s *startSettings) logger() (*slog.Logger, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(s.logLevel)); err != nil {
		return nil, cliflags.Usagef("log-level %q: must be debug, info, warn or error", s.logLevel)
	}
	opts := &slog.HandlerOptions{Level: level, ReplaceAttr: logutil.PlainErrors}
	switch s.logFormat {
	case "text":
		return slog.New(slog.NewTextHandler(os.Stderr, opts)), nil
	case "json":
		return slog.New(slog.NewJSONHandler(os.Stderr, opts)), nil
	}
	return nil, cliflags.Usagef("log-format %q: must be text or json", s.logFormat)
}

// logEffective logs the final value of every setting.
func logEffective(log *slog.Logger, fs *pflag.FlagSet) {
	var attrs []any
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name != "help" {
			attrs = append(attrs, f.Name, f.Value.String())
		}
	})
	log.Info("effective configuration", attrs...)
}
