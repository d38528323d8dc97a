package meta

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/terminal"
)

func TestGrantRemedyKeepsWhatTheTokenHas(t *testing.T) {
	info := &kvdv1.TokenInfo{
		Id:            "864da229367240ba",
		Name:          "job",
		CreatedUnixMs: 1,
		ExpiresUnixMs: time.Now().Add(time.Hour).UnixMilli(),
		Grants:        []*kvdv1.Grant{{Namespace: "s3://b/my runs/", Admin: true}, {Namespace: "data", Read: true}},
	}
	token := &Token{Record: &kvdv1.TokenRecord{Info: info}}
	require.Contains(t, token.GrantRemedy("data", RightWrite),
		"kvctl token create job-864d --expires 1h0m0s --grant data:read,write --grant 's3://b/my runs/:admin'")

	info.Grants = slices.Repeat(info.Grants, maxRepeatedGrants)
	require.Contains(t, token.GrantRemedy("new", RightRead), "--grant new:read; add the 16 other grants")

	info.Name = "team/job"
	require.Contains(t, token.GrantRemedy("data", RightWrite), "kvctl grant team/job data:read,write")
}

func TestGrantRemedyOfAnAccountCanBePasted(t *testing.T) {
	token := &Token{Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Name: "team/job"}}}
	for width := 40; width <= 120; width++ {
		var screen strings.Builder
		out := terminal.NewWriter(&screen)
		out.Width = width
		_, err := fmt.Fprintln(out, token.GrantRemedy("s3://bucket/data/", RightRead))
		require.NoError(t, err)
		require.Contains(t, screen.String(), "kvctl grant team/job s3://bucket/data/:read\n", "%d columns", width)
	}
}
