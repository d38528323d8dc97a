package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"sync"

	"golang.org/x/sync/errgroup"
)

func main() {
	full := flag.Bool("full", false, "also run searches with larger bounds (minutes each)")
	only := flag.String("only", "", "run only the named check")
	trace := flag.Bool("trace", false, "print counterexamples step by step")
	parallel := flag.Int("parallel", runtime.NumCPU(), "number of concurrent searches; each may use gigabytes of memory")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	var chosen []check
	for _, c := range checks {
		if *only == c.name || (*only == "" && (*full || !c.full)) {
			chosen = append(chosen, c)
		}
	}
	if len(chosen) == 0 {
		fmt.Fprintf(os.Stderr, "model: unknown check %q; see test/model/checks.go\n", *only)
		os.Exit(2)
	}
	err := checkTools()
	if err == nil {
		err = runAll(ctx, *parallel, chosen, func(c check, r result) {
			fmt.Println(r.line(c))
			if *trace && r.trace != "" {
				fmt.Println(r.trace)
			}
		})
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// runAll runs the checks concurrently and returns the first error or unexpected result. Calls to
// the report callback are serialized.
func runAll(ctx context.Context, parallel int, chosen []check, report func(check, result)) error {
	if parallel < 1 {
		return fmt.Errorf("model: -parallel %d: want at least 1", parallel)
	}
	var mu sync.Mutex
	var searches errgroup.Group
	searches.SetLimit(parallel)
	for _, c := range chosen {
		searches.Go(func() error {
			r, err := run(ctx, "", c)
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			report(c, r)
			return r.verify(c)
		})
	}
	return searches.Wait()
}

// sourceDir locates a model from either the package directory or the module root.
func sourceDir(file string) string {
	if _, err := os.Stat(file); err == nil {
		return "."
	}
	return filepath.FromSlash("test/model")
}
