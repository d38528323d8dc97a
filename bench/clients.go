package main

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"

	"github.com/spf13/cobra"
)

// A clientProcess is a copy of this program that generates load. It decodes a configuration from
// standard input and then answers requests on standard output, all in gob encoding.
type clientProcess struct {
	cmd *exec.Cmd
	in  *gob.Encoder
	out *gob.Decoder
}

// newClientCommand returns the hidden subcommand that a clientProcess runs.
func newClientCommand(name string, run func(context.Context, *gob.Decoder, *gob.Encoder) error) *cobra.Command {
	return &cobra.Command{Use: name, Hidden: true, RunE: func(cmd *cobra.Command, _ []string) error {
		return run(cmd.Context(), gob.NewDecoder(os.Stdin), gob.NewEncoder(os.Stdout))
	}}
}

// serveRequests answers requests until the parent process exits.
func serveRequests[Request, Response any](in *gob.Decoder, out *gob.Encoder, handle func(Request) (Response, error)) error {
	for {
		var req Request
		if err := in.Decode(&req); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		resp, err := handle(req)
		if err == nil {
			err = out.Encode(resp)
		}
		if err != nil {
			return err
		}
	}
}

// A clientGroup is a set of client processes with the same configuration.
type clientGroup []clientProcess

// spawn starts n processes that run the subcommand, optionally under a wrapper such as nice. Call
// stop even if it fails.
func (g *clientGroup) spawn(ctx context.Context, n int, subcommand string, config any, wrapper ...string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	args := slices.Concat(wrapper, []string{self, subcommand})
	for range n {
		cmd := exec.CommandContext(ctx, args[0], args[1:]...)
		cmd.Stderr = os.Stderr
		in, inErr := cmd.StdinPipe()
		out, outErr := cmd.StdoutPipe()
		if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
			return err
		}
		p := clientProcess{cmd, gob.NewEncoder(in), gob.NewDecoder(out)}
		*g = append(*g, p)
		if err := p.in.Encode(config); err != nil {
			return err
		}
	}
	return nil
}

// callClients sends request(i) to process i and waits for all responses.
func callClients[Response any](g clientGroup, request func(i int) any) ([]Response, error) {
	for i, p := range g {
		if err := p.in.Encode(request(i)); err != nil {
			return nil, fmt.Errorf("send to client process: %w", err)
		}
	}
	responses := make([]Response, len(g))
	for i, p := range g {
		if err := p.out.Decode(&responses[i]); err != nil {
			return nil, fmt.Errorf("receive from client process: %w; see stderr for the cause", err)
		}
	}
	return responses, nil
}

func (g *clientGroup) pids() (pids []int) {
	for _, p := range *g {
		pids = append(pids, p.cmd.Process.Pid)
	}
	return pids
}

func (g *clientGroup) stop() {
	for _, p := range *g {
		_ = p.cmd.Process.Kill()
	}
	for _, p := range *g {
		_ = p.cmd.Wait()
	}
}
