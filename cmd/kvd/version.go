package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/storage/layout"
)

func printVersion(cmd *cobra.Command) error {
	if err := cliflags.PrintVersion(cmd); err != nil {
		return err
	}
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "memory layout %d\nverbs %s\n", layout.Version, verbsBuild())
	return err
}

// verbsBuild describes the binary's RDMA support and the libraries found on this host.
func verbsBuild() string {
	s := ibv.Status()
	switch {
	case !s.Built:
		return fmt.Sprintf("not built in: %s; %s", s.BuildNote, ibv.BuildRemedy)
	case !s.Verbs.Found:
		return fmt.Sprintf("built in, but unusable on this host: %s: %s", s.Verbs.Name, s.Verbs.Err)
	case !s.RDMACM.Found:
		return fmt.Sprintf("built in (%s), iWARP unavailable: %s: %s", describeLibrary(s.Verbs), s.RDMACM.Name, s.RDMACM.Err)
	}
	return fmt.Sprintf("built in (%s, %s)", describeLibrary(s.Verbs), describeLibrary(s.RDMACM))
}

func describeLibrary(l ibv.Library) string {
	if l.Version == "" {
		return l.Name
	}
	return l.Name + " " + l.Version
}
