// Command kvd-csi is the Container Storage Interface driver, which makes a namespace a Kubernetes volume.
// See docs/design/clients.md.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/mounter"
	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/plugin"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/buildinfo"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := newRoot().ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(terminal.NewWriter(os.Stderr), "kvd-csi:", terminal.Message(err))
		os.Exit(1)
	}
}

// errOwnToken keeps a pod that has no token from getting the driver's.
var errOwnToken = errors.New(
	"the driver uses only the tokens of pods; unset KVD_TOKEN, KVD_TOKEN_FILE and --token-file")

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:   "kvd-csi",
		Short: "Make a cluster's namespaces available as Kubernetes volumes",
		Long: `Make a cluster's namespaces available as Kubernetes volumes. Each host runs a plugin and a mounter, as
privileged pods in the host's PID namespace. Mounts survive as long as one of the two is running, and on
SIGTERM each waits for the other.`,
		CompletionOptions: cobra.CompletionOptions{HiddenDefaultCmd: true},
	}
	cliflags.Configure(root, cliflags.PrintVersion)
	dir := new(ipc.Dir)
	root.PersistentFlags().StringVar((*string)(dir), "dir", "/run/kvd-csi",
		"host directory that the plugin and the mounter share, with bidirectional mount propagation")
	log := slog.New(slog.NewTextHandler(os.Stderr, nil))
	root.AddCommand(newPlugin(dir, log), newMounter(dir, log), &cobra.Command{
		Use:   "ready",
		Short: "Fail unless the plugin and the mounter are connected",
		Args:  cobra.NoArgs,
		RunE:  func(*cobra.Command, []string) error { return plugin.Ready(*dir) },
	})
	cliflags.UseParsers(root)
	return root
}

func newPlugin(dir *ipc.Dir, log *slog.Logger) *cobra.Command {
	cfg := plugin.Config{Version: buildinfo.Build(), Logger: log}
	var endpoints []string
	var credentials cliflags.Credentials
	cfg.Cluster = func() (core.Config, error) {
		cluster := core.Config{Config: kvd.Config{Endpoints: endpoints}}
		current := credentials // the CA may have been renewed
		err := current.Load(log)
		current.Apply(&cluster)
		return cluster, err
	}
	cmd := &cobra.Command{
		Use:   "plugin",
		Short: "Answer the kubelet, and bind mounts into pods",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			switch cluster, err := cfg.Cluster(); {
			case err != nil:
				return err
			case cluster.Token != "" || cluster.TokenFile != "":
				return errOwnToken
			case cfg.NodeID == "":
				return errors.New("--node-id is required; set it to the name of the Kubernetes node")
			}
			cfg.Dir = *dir
			cfg.CAFile, _ = cmd.Flags().GetString("ca")
			return plugin.Run(cmd.Context(), cfg)
		},
	}
	fs := cmd.Flags()
	fs.StringVar(&cfg.NodeID, "node-id", "", "name of the Kubernetes node")
	fs.StringVar(&cfg.Name, "driver-name", "csi.kvd.io", "name of the CSIDriver object")
	fs.StringVar(&cfg.Audience, "audience", "kvd", "audience in the CSIDriver's tokenRequests")
	fs.StringVar(&cfg.KubeletDir, "kubelet-dir", "/var/lib/kubelet",
		"the kubelet's root directory, at its path on the host")
	fs.StringVar(&cfg.ShmDir, "shm-dir", "/run/kvd/shm", "directory with the sockets of this host's nodes")
	cliflags.EndpointsVar(fs, &endpoints,
		"gRPC addresses of one or more nodes, as HOST:PORT,... (KVD_ENDPOINTS)")
	credentials.Define(fs)
	_ = fs.MarkHidden("token-file") // see errOwnToken
	return cmd
}

func newMounter(dir *ipc.Dir, log *slog.Logger) *cobra.Command {
	return &cobra.Command{
		Use:   "mounter [-- FLAG...]",
		Short: "Serve the mounts",
		Long: `Serve each mount with a kvd mount process, which gets the given flags and this environment. On SIGTERM,
the mounter waits until no file is being written, so that the next one can take over unnoticed.`,
		Example: "  KVD_ENDPOINTS=kvd:7400 kvd-csi mounter -- --spool-size 64GiB",
		RunE: func(cmd *cobra.Command, flags []string) error {
			if os.Getenv("KVD_TOKEN") != "" || os.Getenv("KVD_TOKEN_FILE") != "" {
				return errOwnToken
			}
			program, err := exec.LookPath("kvd")
			if err != nil {
				return err
			}
			// Exiting now leaves the mounts to the plugin. Taking them over with wrong flags would not.
			check := exec.Command(program, append([]string{"mount", "--help"}, flags...)...)
			if output, err := check.CombinedOutput(); err != nil {
				return fmt.Errorf("check the flags for kvd mount: %w: %w", err, terminal.Lines(string(output)))
			}
			return mounter.Run(cmd.Context(), mounter.Config{Dir: *dir, Program: program, Flags: flags, Logger: log})
		},
	}
}
