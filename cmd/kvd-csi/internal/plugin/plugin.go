// Package plugin is the process of the CSI driver that answers the kubelet. It decides which mounts a host
// needs, has the mounter make them, and binds them into pods.
package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Config configures a plugin.
type Config struct {
	// Name is that of the CSIDriver object.
	Name    string
	Version string
	NodeID  string
	// Audience selects one of the tokens that the kubelet sends.
	Audience string

	Dir        ipc.Dir
	KubeletDir string
	// CAFile and ShmDir appear in client volumes, if they exist.
	CAFile, ShmDir string
	// Cluster returns the current settings for reaching the cluster. They include no token.
	Cluster func() (core.Config, error)
	Logger  *slog.Logger
}

// Run answers the kubelet until ctx is done and the mounter holds all mounts. The process must then exit.
func Run(ctx context.Context, cfg Config) error {
	lock, err := cfg.Dir.Lock(ctx, "plugin", cfg.Logger)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	mounts := newMounts(cfg.Dir, cfg.Logger)
	volumes := &volumes{dir: cfg.Dir, caFile: cfg.CAFile, shmDir: cfg.ShmDir, stop: mounts.stop}
	if err := volumes.load(); err != nil {
		return err
	}
	go mounts.run(context.WithoutCancel(ctx))

	endpoint := filepath.Join(cfg.KubeletDir, "plugins", cfg.Name, "csi.sock")
	server := grpc.NewServer()
	defer server.Stop()
	csi.RegisterIdentityServer(server, identity{cfg: cfg})
	csi.RegisterNodeServer(server, &node{cfg: cfg, mounts: mounts, volumes: volumes})
	registration.RegisterRegistrationServer(server, registrar{cfg: cfg, endpoint: endpoint})
	// The kubelet registers the driver as soon as the second socket appears.
	for _, path := range []string{endpoint, filepath.Join(cfg.KubeletDir, "plugins_registry", cfg.Name+"-reg.sock")} {
		listener, err := listen(path)
		if err != nil {
			return fmt.Errorf("%w; check --kubelet-dir", err)
		}
		go func() { _ = server.Serve(listener) }() // it retries until it is stopped
	}
	cfg.Logger.Info("serving", "driver", cfg.Name, "endpoint", endpoint)

	<-ctx.Done()
	cfg.Logger.Info("stopping once the mounter holds all mounts")
	mounts.leave()
	return nil
}

// listen replaces the socket of an earlier process with one that only this user can reach.
func listen(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	_ = os.Remove(path) // if one is left, listening says so
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// A registrar introduces the driver to the kubelet, which a sidecar would otherwise do.
type registrar struct {
	registration.UnimplementedRegistrationServer
	cfg      Config
	endpoint string
}

func (r registrar) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{
		Type:              registration.CSIPlugin,
		Name:              r.cfg.Name,
		Endpoint:          r.endpoint,
		SupportedVersions: []string{"1.0.0"},
	}, nil
}

func (r registrar) NotifyRegistrationStatus(
	_ context.Context, s *registration.RegistrationStatus,
) (*registration.RegistrationStatusResponse, error) {
	if s.GetPluginRegistered() {
		r.cfg.Logger.Info("registered with the kubelet")
	} else {
		r.cfg.Logger.Error("the kubelet has refused the driver, and will try again", "err", s.GetError())
	}
	return &registration.RegistrationStatusResponse{}, nil
}

type identity struct {
	csi.UnimplementedIdentityServer
	cfg Config
}

func (i identity) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: i.cfg.Name, VendorVersion: i.cfg.Version}, nil
}

func (identity) GetPluginCapabilities(
	context.Context, *csi.GetPluginCapabilitiesRequest,
) (*csi.GetPluginCapabilitiesResponse, error) {
	return &csi.GetPluginCapabilitiesResponse{}, nil
}

func (identity) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

// node implements the node service. The kubelet makes one call at a time for each target path.
type node struct {
	csi.UnimplementedNodeServer
	cfg     Config
	mounts  *mounts
	volumes *volumes
}

func (n *node) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: n.cfg.NodeID}, nil
}

func (*node) NodeGetCapabilities(
	context.Context, *csi.NodeGetCapabilitiesRequest,
) (*csi.NodeGetCapabilitiesResponse, error) {
	return &csi.NodeGetCapabilitiesResponse{}, nil
}

// NodePublishVolume is called again and again for a running pod, in order to renew its token. Those calls
// need neither the cluster nor the mounter, unless the mount has ended. They then replace it with one of the
// same revision, which the pod's containers see when they restart.
func (n *node) NodePublishVolume(
	ctx context.Context, req *csi.NodePublishVolumeRequest,
) (*csi.NodePublishVolumeResponse, error) {
	v, err := parseRequest(req, n.cfg.Audience)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	cluster, err := n.cfg.Cluster()
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	if cluster.TLS == nil && !cluster.AllowPlaintextToken {
		v.Token = token{} // such a cluster has no authentication
	}
	earlier, known := n.volumes.find(v.Target)
	switch {
	case known && earlier.Account != v.Account:
		return nil, status.Errorf(codes.AlreadyExists, "%s has a volume of service account %s", v.Target, earlier.Account)
	case known:
		v.Client = earlier.Client
		v.Spec = earlier.Spec
		v.ID = earlier.ID
	case !v.Client:
		spec, err := resolve(ctx, cluster, v)
		if err != nil {
			return nil, explain(v, n.cfg.Audience, err)
		}
		v.Spec = spec
	}
	if err := n.publish(ctx, v); err != nil {
		if !known { // the kubelet does not remove a volume that it has never had
			err = errors.Join(err, n.volumes.remove(v.Target))
		}
		return nil, status.Errorf(codes.Unavailable, "mount the volume: %v", err)
	}
	if !known {
		n.cfg.Logger.Info("published a volume", "target", v.Target, "account", v.Account, "spec", v.Spec)
	}
	return &csi.NodePublishVolumeResponse{}, nil
}

func (n *node) publish(ctx context.Context, v volume) error {
	v, err := n.volumes.put(v)
	if err != nil {
		return err
	}
	if !v.Client {
		if err := n.mounts.start(ctx, v.ID, v.Spec); err != nil {
			return err
		}
	}
	return n.volumes.attach(v)
}

// NodeUnpublishVolume needs neither the cluster nor the mounter, so that a pod can always be deleted.
func (n *node) NodeUnpublishVolume(
	_ context.Context, req *csi.NodeUnpublishVolumeRequest,
) (*csi.NodeUnpublishVolumeResponse, error) {
	if req.GetVolumeId() == "" || !filepath.IsAbs(req.GetTargetPath()) {
		return nil, status.Error(codes.InvalidArgument, "a volume ID and an absolute target path are required")
	}
	if err := n.volumes.remove(filepath.Clean(req.GetTargetPath())); err != nil {
		return nil, status.Errorf(codes.Internal, "remove the volume: %v", err)
	}
	n.cfg.Logger.Info("removed a volume", "target", req.GetTargetPath())
	return &csi.NodeUnpublishVolumeResponse{}, nil
}
