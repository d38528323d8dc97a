// Package faults injects disk and clock faults into a kvd process, controlled over a Unix socket.
// The listener requires the chaos build tag; Send does not.
//
// The disk can be slow, stalled, failing or full. It does not lose unsynced writes; package memfs
// simulates that. A clock shift affects Now but not timers.
//
// Each request is a Config and each response a State, encoded as one line of JSON.
package faults

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"time"

	"github.com/kvd-io/kvd/test/framework/faultfs"
)

// Config selects the active faults and replaces the previous selection. The zero value disables all
// faults and resumes stalled operations.
type Config struct {
	// Slow is the latency added to each read, write and sync.
	Slow time.Duration `json:"slow,omitempty"`
	// StallSync blocks syncs. FailSync makes them return EIO.
	StallSync bool `json:"stall_sync,omitempty"`
	FailSync  bool `json:"fail_sync,omitempty"`
	// Full simulates a nearly full disk: all files together may grow by only Config.Left more
	// bytes.
	Full bool  `json:"full,omitempty"`
	Left int64 `json:"left,omitempty"`
	// Shift is the offset added to the clock.
	Shift time.Duration `json:"shift,omitempty"`
	// Drive affects the disk tier's drives, which the other faults do not.
	Drive faultfs.Fault `json:"drive,omitempty"`
}

// State counts the faults injected since the process started.
type State struct {
	Slowed  uint64 `json:"slowed"`  // delayed operations
	Stalled uint64 `json:"stalled"` // blocked syncs
	Failed  uint64 `json:"failed"`  // failed syncs
	Refused uint64 `json:"refused"` // operations that returned ENOSPC
	Shifted uint64 `json:"shifted"` // clock readings to which Config.Shift was added
	// Now is the current time on the process's clock.
	Now time.Time `json:"now"`
	// Err is set if the request was rejected.
	Err string `json:"err,omitempty"`
}

// Send applies a Config to the process listening on socket and returns its state.
func Send(ctx context.Context, socket string, cfg Config) (State, error) {
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unix", socket)
	if err != nil {
		return State{}, fmt.Errorf("faults: %w; check that kvd was built with -tags chaos and listens on this socket", err)
	}
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()
	defer func() { _ = conn.Close() }() // closing twice is harmless
	var st State
	if err := json.NewEncoder(conn).Encode(cfg); err != nil {
		return st, fmt.Errorf("faults: send request: %w", err)
	}
	if err := json.NewDecoder(bufio.NewReader(conn)).Decode(&st); err != nil {
		return st, fmt.Errorf("faults: read response: %w", err)
	}
	if st.Err != "" {
		return st, fmt.Errorf("faults: request rejected: %s", st.Err)
	}
	return st, nil
}
