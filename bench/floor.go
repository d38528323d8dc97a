package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvd-io/kvd/internal/ports"
)

const (
	floorNodes     = 2 // the quorum size of a three-replica group
	floorLogBytes  = 64 << 20
	floorHeader    = 64 // approximates kvd's per-entry log overhead
	floorWindow    = 4 << 20
	floorMethod    = "/kvd.bench.Floor/Put"
	floorNodeEntry = "floor-node" // hidden subcommand
)

var floorStream = grpc.StreamDesc{StreamName: "Put", ServerStreams: true, ClientStreams: true}

// startFloor starts a minimal store whose put latency is a lower bound for kvd. The store does only
// the unavoidable work: two gRPC hops and a log sync in each of two processes.
func startFloor(ctx context.Context, d *deployment) error {
	d.description = "two gRPC hops and two parallel log syncs"
	self, err := os.Executable()
	if err != nil {
		return err
	}
	freePorts, err := ports.Take("127.0.0.1", floorNodes)
	if err != nil {
		return err
	}
	follower := ""
	for i, port := range freePorts { // the last process is the leader
		name := fmt.Sprintf("floor-%d", i)
		err := d.launch(name, self, floorNodeEntry, "--listen", loopback(port),
			"--log", filepath.Join(d.dir, name+".data"), "--follower", follower)
		if err != nil {
			return err
		}
		follower = loopback(port)
		conn, err := floorDial(follower)
		if err != nil {
			return err
		}
		defer conn.Close()
		if err := waitReady(ctx, name, d.procs, func(ctx context.Context) error {
			c, err := openFloor(ctx, conn)
			if err != nil {
				return err
			}
			return errors.Join(c.put(ctx, key{}, nil), c.s.CloseSend())
		}); err != nil {
			return err
		}
	}
	d.addresses = []string{follower}
	return nil
}

func dialFloor(ctx context.Context, w workload) (conn, error) {
	if w.Op != opPut || w.Clients != 1 {
		return nil, errors.New("--systems floor requires --op put --clients 1")
	}
	cc, err := floorDial(w.Addresses[0])
	if err != nil {
		return nil, err
	}
	return openFloor(ctx, cc)
}

func floorDial(addr string) (*grpc.ClientConn, error) {
	return grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithInitialWindowSize(floorWindow), grpc.WithInitialConnWindowSize(floorWindow))
}

type floorConn struct {
	s        grpc.ClientStream
	out, ack wrapperspb.BytesValue
}

func openFloor(ctx context.Context, cc *grpc.ClientConn) (*floorConn, error) {
	s, err := cc.NewStream(ctx, &floorStream, floorMethod)
	if err != nil {
		return nil, err
	}
	return &floorConn{s: s}, nil
}

func (c *floorConn) get(context.Context, key, []byte) ([]byte, error) {
	return nil, errors.New("--systems floor does not support gets")
}

func (c *floorConn) put(_ context.Context, _ key, value []byte) error {
	c.out.Value = value
	if err := c.s.SendMsg(&c.out); err != nil {
		return err
	}
	return c.s.RecvMsg(&c.ack)
}

// floorNode logs each value and replicates it to its follower before responding.
type floorNode struct {
	follower *grpc.ClientConn // nil on the follower

	mu  sync.Mutex
	log *os.File
	at  int64
}

func newFloorNode() *cobra.Command {
	var listen, log, follower string
	cmd := &cobra.Command{
		Use:           floorNodeEntry,
		Hidden:        true,
		Args:          cobra.NoArgs,
		SilenceUsage:  true,
		SilenceErrors: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return runFloorNode(cmd.Context(), listen, log, follower)
		},
	}
	cmd.Flags().StringVar(&listen, "listen", "", "address")
	cmd.Flags().StringVar(&log, "log", "", "file")
	cmd.Flags().StringVar(&follower, "follower", "", "address of the follower, if any")
	return cmd
}

func runFloorNode(ctx context.Context, listen, path, follower string) (err error) {
	n := &floorNode{}
	if n.log, err = os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600); err != nil {
		return err
	}
	defer n.log.Close()
	// Preallocate so that syncs do not have to update the file size.
	if _, err := n.log.WriteAt(make([]byte, floorLogBytes), 0); err != nil {
		return err
	}
	if err := n.log.Sync(); err != nil {
		return err
	}
	if follower != "" {
		if n.follower, err = floorDial(follower); err != nil {
			return err
		}
		defer n.follower.Close()
	}
	l, err := net.Listen("tcp", listen)
	if err != nil {
		return err
	}
	srv := grpc.NewServer(grpc.InitialWindowSize(floorWindow), grpc.InitialConnWindowSize(floorWindow))
	srv.RegisterService(&grpc.ServiceDesc{
		ServiceName: "kvd.bench.Floor", HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{{StreamName: "Put", Handler: n.serve, ServerStreams: true, ClientStreams: true}},
	}, n)
	defer context.AfterFunc(ctx, srv.Stop)()
	return srv.Serve(l)
}

// serve forwards each value before writing it, as a Raft leader does, so that the syncs overlap.
func (n *floorNode) serve(_ any, s grpc.ServerStream) error {
	var next *floorConn
	if n.follower != nil {
		var err error
		if next, err = openFloor(s.Context(), n.follower); err != nil {
			return err
		}
	}
	in := &wrapperspb.BytesValue{}
	ack := &wrapperspb.BytesValue{Value: make([]byte, 16)}
	for {
		if err := s.RecvMsg(in); err != nil {
			return err
		}
		if next != nil {
			if err := next.s.SendMsg(in); err != nil {
				return err
			}
		}
		if err := n.write(in.GetValue()); err != nil {
			return err
		}
		if next != nil {
			if err := next.s.RecvMsg(&next.ack); err != nil {
				return err
			}
		}
		if err := s.SendMsg(ack); err != nil {
			return err
		}
	}
}

func (n *floorNode) write(value []byte) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	record := make([]byte, floorHeader+len(value))
	copy(record[floorHeader:], value)
	if n.at+int64(len(record)) > floorLogBytes {
		n.at = 0
	}
	if _, err := n.log.WriteAt(record, n.at); err != nil {
		return err
	}
	n.at += int64(len(record))
	return unix.Fdatasync(int(n.log.Fd()))
}
