package grpcapi

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/peer"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// peerService implements kvdv1.PeerServer.
type peerService struct {
	kvdv1.UnimplementedPeerServer
	*Server
}

func (s peerService) Raft(stream kvdv1.Peer_RaftServer) error {
	return s.cfg.Members.ServeStream(stream, func() peer.Handler { return s.backend().Host })
}

func (s peerService) Snapshot(stream kvdv1.Peer_SnapshotServer) error {
	if !s.cfg.Life.Hosting() {
		return rpcerr.ErrStarting
	}
	return s.backend().Snapshots.Snapshot(stream)
}

func (s peerService) SnapshotProgress(
	ctx context.Context, req *kvdv1.SnapshotProgressRequest,
) (*kvdv1.SnapshotProgressResponse, error) {
	if !s.cfg.Life.Hosting() {
		return nil, rpcerr.ErrStarting
	}
	return s.backend().Snapshots.SnapshotProgress(ctx, req)
}

func (s peerService) Hello(ctx context.Context, req *kvdv1.HelloRequest) (*kvdv1.HelloResponse, error) {
	return s.cfg.Members.Hello(ctx, req)
}

func (s peerService) Join(ctx context.Context, req *kvdv1.JoinRequest) (*kvdv1.JoinResponse, error) {
	if !s.cfg.Life.Ready() {
		return s.cfg.Members.JoinWhileStarting(req)
	}
	return s.backend().Registrar.Join(ctx, req)
}

func (s peerService) Announce(ctx context.Context, req *kvdv1.AnnounceRequest) (*kvdv1.AnnounceResponse, error) {
	return s.backend().Registrar.Announce(ctx, req)
}

func (s peerService) GetMetadata(
	ctx context.Context, req *kvdv1.GetMetadataRequest,
) (*kvdv1.GetMetadataResponse, error) {
	if err := s.cfg.Members.CheckPeer(req.GetFrom(), req.GetToIncarnation()); err != nil {
		return nil, err
	}
	return s.backend().Meta.GetMetadata(ctx, req)
}

func (s peerService) Replica(ctx context.Context, req *kvdv1.ReplicaRequest) (*kvdv1.ReplicaResponse, error) {
	return s.backend().Replicas.Replica(ctx, req)
}

func (s peerService) Configuration(
	ctx context.Context, req *kvdv1.ConfigurationRequest,
) (*kvdv1.ConfigurationResponse, error) {
	return s.backend().Replicas.Configuration(ctx, req)
}

func (s peerService) GetReplicaStats(
	ctx context.Context, req *kvdv1.GetReplicaStatsRequest,
) (*kvdv1.GetReplicaStatsResponse, error) {
	return s.backend().Controller.GetReplicaStats(ctx, req)
}

func (s peerService) ExchangeUsage(
	ctx context.Context, req *kvdv1.ExchangeUsageRequest,
) (*kvdv1.ExchangeUsageResponse, error) {
	return s.backend().Quotas.ExchangeUsage(ctx, req)
}

func (s peerService) ReadRecord(ctx context.Context, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	return s.backend().KV.ReadRecord(ctx, req)
}

func (s peerService) WriteRecord(ctx context.Context, req *kvdv1.WriteRecordRequest) (*kvdv1.WriteResponse, error) {
	return s.backend().KV.WriteRecord(ctx, req)
}
