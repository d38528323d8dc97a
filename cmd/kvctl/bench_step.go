package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/doctor"
	"github.com/kvd-io/kvd/internal/ops/rdmacheck"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// stepTarget is the step that doctor.StepServe runs for each connection. It takes no address.
const stepTarget = "target"

// newBenchStep returns the command that kvctl bench --hosts runs on the hosts; see doctor.StepCommand.
func newBenchStep(s *settings) *cobra.Command {
	var duration time.Duration
	cmd := &cobra.Command{Use: doctor.StepCommand, Hidden: true}
	cmd.PersistentFlags().DurationVar(&duration, "duration", time.Second, "see kvctl bench")
	add := func(step string, run func(cmd *cobra.Command, address string) error) {
		cmd.AddCommand(&cobra.Command{
			Use:  step + " ADDRESS",
			Args: exactArgs("ADDRESS"),
			RunE: func(cmd *cobra.Command, args []string) error { return run(cmd, args[0]) },
		})
	}
	add(doctor.StepServe, serveTargets)
	add(doctor.StepRead, func(cmd *cobra.Command, address string) error { return readTarget(cmd, address, duration) })
	add(doctor.StepFailover, func(cmd *cobra.Command, endpoints string) error {
		s.endpoints = strings.Split(endpoints, ",")
		return verifyFailover(cmd, bench.Config{Client: s.reportConfig(), Duration: duration})
	})
	cmd.AddCommand(&cobra.Command{
		Use:  stepTarget,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error { return runTarget(cmd.Context()) },
	})
	return cmd
}

func sendStepMessage(cmd *cobra.Command, m doctor.StepMessage) error {
	return json.NewEncoder(cmd.OutOrStdout()).Encode(m)
}

// untilEndOfInput returns a context that ends with the standard input, and so with kvctl bench.
func untilEndOfInput(cmd *cobra.Command) context.Context {
	ctx, cancel := context.WithCancel(cmd.Context())
	go func() {
		_, _ = io.Copy(io.Discard, cmd.InOrStdin())
		cancel()
	}()
	return ctx
}

func serveTargets(cmd *cobra.Command, address string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	listener, release, err := bindNodePorts(address)
	if err != nil {
		return fmt.Errorf("%w; a node also uses the two ports after its own, so choose a free port and two more "+
			"with --hosts HOST:PORT", err)
	}
	defer release()
	if err := sendStepMessage(cmd, doctor.StepMessage{Listening: true}); err != nil {
		return err
	}
	target := []string{self, doctor.StepCommand, stepTarget}
	return rdmacheck.Serve(untilEndOfInput(cmd), listener, target)
}

// bindNodePorts binds the ports of a node that listens at address, and returns the listener of the first. The
// second is for the tcp transport, and the third for gossip, which uses both TCP and UDP. Holding all of them
// until release is called also reveals two nodes of one host whose ports overlap.
func bindNodePorts(address string) (first *net.TCPListener, release func(), err error) {
	at, err := net.ResolveTCPAddr("tcp", address)
	if err != nil {
		return nil, nil, err
	}
	var sockets []io.Closer
	release = func() {
		for _, socket := range sockets {
			_ = socket.Close()
		}
	}
	const gossipOffset = 2
	for offset := range gossipOffset + 1 {
		listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: at.IP, Port: at.Port + offset})
		if err != nil {
			release()
			return nil, nil, err
		}
		sockets = append(sockets, listener)
		if offset == 0 {
			first = listener
		}
	}
	gossip, err := net.ListenUDP("udp", &net.UDPAddr{IP: at.IP, Port: at.Port + gossipOffset})
	if err != nil {
		release()
		return nil, nil, err
	}
	sockets = append(sockets, gossip)
	return first, release, nil
}

func runTarget(ctx context.Context) error {
	socket, err := rdmacheck.TargetSocket()
	if err != nil {
		return err
	}
	defer socket.Close()
	devices, err := nodeDevices()
	if err != nil {
		return err
	}
	// A node prefers the address that it advertises, which is the one that the client has connected to.
	devices.PreferAddress = socket.LocalAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
	return rdmacheck.RunTarget(ctx, devices, socket)
}

// nodeDevices returns the RDMA settings that a node would take from the environment, such as KVD_RDMA_PKEY.
func nodeDevices() (verbs.Provider, error) {
	var devices verbs.Provider
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	cliflags.DefineRDMA(fs, &devices)
	_, err := cliflags.LoadEnv(fs, os.Environ()) // the unknown variables are a node's other settings
	return devices, err
}

func readTarget(cmd *cobra.Command, address string, duration time.Duration) error {
	devices, err := verbs.FromEnv()
	if err != nil {
		return err
	}
	sendEarly := func(results rdmacheck.Results) {
		_ = sendStepMessage(cmd, doctor.StepMessage{Check: &results}) // the last message reports a broken output
	}
	results, err := rdmacheck.Run(untilEndOfInput(cmd), devices, address, 5*duration, sendEarly)
	return errors.Join(err, sendStepMessage(cmd, doctor.StepMessage{Check: &results}))
}

// verifyFailover returns as soon as the standard input ends. The nodes are gone then, so the puts in progress
// would only wait for their timeout.
func verifyFailover(cmd *cobra.Command, cfg bench.Config) error {
	killed := make(chan struct{}, 1)
	done := make(chan error, 2)
	go func() {
		for lines := bufio.NewScanner(cmd.InOrStdin()); lines.Scan(); {
			killed <- struct{}{}
		}
		done <- errInterrupted
	}()
	kill := func(address string) error {
		if err := sendStepMessage(cmd, doctor.StepMessage{Kill: address}); err != nil {
			return err
		}
		<-killed
		return nil
	}
	go func() {
		result, err := bench.RunFailover(cmd.Context(), cfg, kill)
		if err == nil {
			err = sendStepMessage(cmd, doctor.StepMessage{Failover: &result})
		}
		done <- err
	}()
	return <-done
}
