//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
)

func main() {
	if inGuest() {
		guestMain()
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	code := 0
	root := &cobra.Command{
		Use:           "rdmaguest",
		Short:         "Run programs in a VM with software RDMA devices",
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	root.AddCommand(runCommand(&code), buildCommand())
	if err := root.ExecuteContext(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "rdmaguest:", strings.TrimPrefix(err.Error(), "rdmaguest: "))
		os.Exit(125) // env(1) and timeout(1) also use 125 for their own failures.
	}
	os.Exit(code)
}

func runCommand(code *int) *cobra.Command {
	var c guestConfig
	var copies []string
	cmd := &cobra.Command{
		Use:   "run [flags] PROGRAM [ARGS...]",
		Short: "Boot a guest, run a program in it and exit with its exit code",
		Long: `Boot a guest, run a program in it and exit with its exit code. The code is 128+N
if signal N terminated the program, or 125 if the guest itself failed.

PROGRAM is either a host file, which is copied with its shared libraries, or a guest
program: ip, rdma, ib_read_lat, ib_read_bw, ibv_devinfo, rping or a busybox applet.
./testdata is also copied. To run several commands, use sh -c and spell out /usr/sbin/ip,
since the shell prefers busybox's ip. To run Go tests:

  go build -o bin/ ./test/framework/tools/rdmaguest
  go test -tags rdmaguest -exec "$PWD/bin/rdmaguest run" ./rdma/verbs/...

The program runs as root with unlimited locked memory and these devices:

  rxe0  Soft-RoCE on roce0 (veth), 10.77.0.1 to 10.77.0.8, one GID per address
  siw0  soft-iWARP on iwarp0 (dummy), 10.78.0.1 to 10.78.0.8

Its environment contains KVD_GUEST=1, KVD_GUEST_RXE, KVD_GUEST_RXE_NETDEV,
KVD_GUEST_RXE_ADDRS (comma-separated), their SIW equivalents, and the host's KVD_*
variables.`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			for _, s := range copies {
				from, to, ok := strings.Cut(s, ":")
				if !ok {
					to = filepath.Join(jobDir, filepath.Base(from))
				}
				c.Copies = append(c.Copies, copySpec{from, to})
			}
			if err := c.setProgram(args); err != nil {
				return err
			}
			c.Env = forwardedEnv(os.Environ())
			if c.Counted {
				c.Env = append(c.Env, "KVD_GUEST_COUNTED=1")
			}
			var err error
			if c.Kernel, err = hostReady(cmd.Context()); err != nil {
				return err
			}
			*code, err = c.boot(cmd.Context(), os.Stdout, os.Stderr)
			if err != nil && cmd.Context().Err() != nil {
				return errors.New("interrupted") // the guest has not crashed, so its console is of no interest
			}
			return err
		},
	}
	f := cmd.Flags()
	f.SetInterspersed(false) // Flags after PROGRAM are passed to the program.
	f.BoolVar(&c.Devices, "devices", true, "create rxe0 and siw0")
	f.IntVar(&c.MemoryMiB, "mem", 2048, "memory in MiB")
	f.BoolVar(&c.Counted, "counted", false,
		"use one emulated CPU whose clock advances 2 ns per instruction, so timings are independent of host load")
	f.DurationVar(&c.Timeout, "timeout", 5*time.Minute, "kill the program after this time")
	f.StringArrayVar(&copies, "copy", nil,
		"copy a host file or directory into the guest, as SRC[:DST] (default DST "+jobDir+"/NAME)")
	return cmd
}

func buildCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "build",
		Short: "Download and build the guest kernel unless it is cached",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			k, err := hostReady(cmd.Context())
			if err == nil {
				fmt.Println(k.Release, filepath.Dir(k.Image))
			}
			return err
		},
	}
}

func hostReady(ctx context.Context) (*kernel, error) {
	if err := extendPath(); err != nil {
		return nil, err
	}
	if missing := missingPackages(); len(missing) > 0 {
		return nil, fmt.Errorf("some Debian packages are missing; install them as root with\n"+
			"  apt-get install --no-install-recommends \\\n    %s", strings.Join(missing, " \\\n    "))
	}
	return ensureKernel(ctx)
}

// setProgram sets the command to run. It arranges to copy the executable and ./testdata into the
// guest if they exist on the host.
func (c *guestConfig) setProgram(args []string) error {
	c.Dir = jobDir
	c.Argv = append([]string{}, args...)
	st, err := os.Stat(args[0])
	if err != nil && strings.Contains(args[0], "/") {
		return err
	}
	if err == nil && st.Mode().IsRegular() {
		c.Argv[0] = filepath.Join(jobDir, filepath.Base(args[0]))
		c.Copies = append(c.Copies, copySpec{args[0], c.Argv[0]})
	}
	if st, err := os.Stat("testdata"); err == nil && st.IsDir() {
		c.Copies = append(c.Copies, copySpec{"testdata", filepath.Join(jobDir, "testdata")})
	}
	return nil
}

// forwardedEnv returns the variables in env that are passed to the guest.
func forwardedEnv(env []string) []string {
	var pass []string
	for _, kv := range env {
		if strings.HasPrefix(kv, "KVD_") && !strings.HasPrefix(kv, "KVD_GUEST") {
			pass = append(pass, kv)
		}
	}
	return pass
}
