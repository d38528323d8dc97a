//go:build e2e || rdmaguest

package e2e

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// readerEnv makes the test binary a reader, and holds the name of its client. A reader is a
// long-lived client of a cachedDir in a process of its own, which can thus have its own devices.
const readerEnv = "KVD_E2E_READER"

// An epochReport is what a reader prints after it has read and verified every file once.
type epochReport struct {
	Bytes map[string]uint64 // by transport
	Peers []kvd.PeerStats
}

// runReader reads one epoch for each line of its input, and returns the exit code.
func runReader() int {
	if err := readEpochs(); err != nil {
		fmt.Fprintln(os.Stderr, "reader:", err)
		return 1
	}
	return 0
}

func readEpochs() error {
	cfg, err := core.FromEnv(core.Config{Config: kvd.Config{Namespace: "data", ClientName: os.Getenv(readerEnv)}})
	if err != nil {
		return err
	}
	cfg.DialTimeout = waitTimeout
	cfg.CallTimeout = waitTimeout
	cl, err := core.Dial(context.Background(), cfg)
	if err != nil {
		return err
	}
	keys, values := cachedContents()
	for requests := bufio.NewScanner(os.Stdin); requests.Scan(); {
		before := cl.Stats()
		for i, r := range cl.GetMany(context.Background(), core.Items(keys...), nil) {
			if r.Err != nil {
				return r.Err
			}
			if !bytes.Equal(values[i], r.Value.Data) {
				return fmt.Errorf("%s has the wrong contents", keys[i])
			}
		}
		stats := cl.Stats().Sub(before)
		if err := json.NewEncoder(os.Stdout).Encode(epochReport{Bytes: stats.Bytes, Peers: stats.Peers}); err != nil {
			return err
		}
	}
	return cl.Close()
}
