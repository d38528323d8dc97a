package main

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"runtime"
	"runtime/debug"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvd-io/kvd/internal/protoalias"
)

// measureFloor measures the work that any store must do to replicate the samples over gRPC: each
// replica receives, hashes and writes every byte once. There is no Raft, index or in-memory copy.
func (o *loadBench) measureFloor(ctx context.Context) error {
	defer debug.SetGCPercent(debug.SetGCPercent(400)) // match the kvd server's GC setting
	took, err := diskLimit(o.benchRun.dir, func(w io.Writer) error { return o.sendSamples(ctx, w) })
	if err != nil {
		return err
	}
	o.target(measured("floor: samples over gRPC to three files", o.limit[o.samples].Seconds()/took.Seconds(), "of the disk limit"))
	return nil
}

// sendSamples passes the samples to w through a gRPC stream on the loopback interface.
func (o *loadBench) sendSamples(ctx context.Context, w io.Writer) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	send := func(_ any, s grpc.ServerStream) (err error) {
		const size = (minSampleBytes + maxSampleBytes) / 2
		rng := rand.New(rand.NewPCG(o.seed, 0))
		for left := int(o.samples); left > 0 && err == nil; left -= size {
			err = s.SendMsg(wrapperspb.Bytes(o.data.slice(rng, min(left, size))))
		}
		return err
	}
	srv := grpc.NewServer(grpc.UnknownServiceHandler(send), grpc.ForceServerCodecV2(protoalias.Codec), grpc.WriteBufferSize(256<<10))
	defer srv.Stop()
	go func() { _ = srv.Serve(l) }() // if Serve fails, the client stream below returns an error

	cc, err := floorDial(l.Addr().String())
	if err != nil {
		return err
	}
	defer cc.Close()
	s, err := cc.NewStream(ctx, &floorStream, floorMethod, grpc.ForceCodecV2(protoalias.Codec))
	for err == nil {
		var sample wrapperspb.BytesValue
		if err = s.RecvMsg(&sample); err == nil {
			runtime.KeepAlive(xxh3.Hash(sample.GetValue()))
			_, err = w.Write(sample.GetValue())
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
