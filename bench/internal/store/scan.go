package store

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// ScanCommand returns the command "bench scan".
func ScanCommand() *cobra.Command {
	var keys, rounds int
	cmd := &cobra.Command{Use: "scan", Short: "How does a scan of a prefix compare with etcd's?"}
	harness.CountVar(cmd.Flags(), &keys, "keys", 200_000, "number of keys, with values of 256 bytes")
	harness.CountVar(cmd.Flags(), &rounds, "rounds", 5, "number of scans per system")
	run := func(ctx context.Context, r *harness.Run) error { return compareScans(ctx, r, keys, rounds) }
	return harness.Command(cmd, harness.Scenario{Name: "prefix", Summary: "all keys and values of a prefix", Run: run})
}

func compareScans(ctx context.Context, r *harness.Run, keys, rounds int) error {
	conns, pids, err := startBulkSystems(ctx, r)
	if err != nil {
		return err
	}
	scans := map[string]func() error{}
	for _, name := range bulkSystems {
		round := newBatchRound(conns[name], 1, keys)
		if err := round.put(ctx, round.prefixed); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		sorted := round.sorted()
		scans[name] = func() error { return round.scan(ctx, sorted) }
	}
	rates, err := harness.Alternate(rounds, bulkSystems, func(name string) (float64, error) {
		harness.Settle(ctx, pids)
		start := time.Now()
		err := scans[name]()
		return float64(keys) / time.Since(start).Seconds(), err
	})
	if err != nil {
		return err
	}
	for _, name := range bulkSystems {
		r.Add("Scan a prefix", name, "keys/s", rates[name]...)
	}
	return nil
}
