package main

import (
	"time"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/ops/health"
)

// maxSaveRows limits the default table of saves, so that finished jobs do not fill the screen.
const maxSaveRows = 10

// printSaves lists when the jobs that have saved most recently did so.
func printSaves(out *terminal.Writer, saves []health.Save) {
	if len(saves) == 0 {
		return
	}
	shown := saves
	if !out.Wide {
		shown = saves[:min(len(saves), maxSaveRows)]
	}
	terminal.Fprintln(out)
	t := out.Table(terminal.Text("URL"), terminal.Number("LAST SAVE"), terminal.Number("ALL IN BUCKET"))
	for _, s := range shown {
		complete := s.Bucket
		switch s.Bucket {
		case "complete":
			complete = "now"
		case "behind":
			complete = millisAgo(s.BehindMs)
		}
		// Writers choose the names, which may have control characters.
		t.Append(printableKey([]byte(s.URL)), millisAgo(s.AgeMs), complete)
	}
	_ = t.Flush()
	if more := len(saves) - len(shown); more > 0 {
		terminal.Fprintf(out, "and %d more, which -o wide shows\n", more)
	}
}

func millisAgo(ms int64) string {
	return (time.Duration(ms) * time.Millisecond).Round(time.Second).String() + " ago"
}
