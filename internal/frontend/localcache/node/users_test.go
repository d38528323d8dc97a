package node

import (
	"context"
	"encoding/json"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/origin/cloud"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestCredentialsComeFromTheUser(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := &cache{calls: make(chan *call), hangUp: make(chan *call, 1), users: userSet{byID: map[string]*user{}}}
		client, server := net.Pipe()
		go c.receive(server)
		in := json.NewDecoder(client)
		out := json.NewEncoder(client)
		request := localcache.Request{Protocol: compat.Protocol, ID: "id", Store: &localcache.Store{Scheme: "s3"}}
		require.NoError(t, out.Encode(request))
		received := <-c.calls
		c.users.register(received)
		go received.respond(localcache.Response{})
		require.NoError(t, in.Decode(&localcache.Response{}))

		source := c.users.byID["id"].credentials
		get := func() string {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			credentials, _ := source.Get(ctx)
			return credentials.Token
		}
		supply := func(token string, rejected bool) {
			require.Empty(t, get(), "the user has not answered yet")
			var req localcache.CredentialsRequest
			require.NoError(t, in.Decode(&req))
			require.Equal(t, rejected, req.Rejected)
			require.NoError(t, out.Encode(cloud.Credentials{Token: token, Expires: time.Now().Add(time.Hour)}))
			time.Sleep(time.Minute)
			require.Equal(t, token, get())
		}
		supply("first", false)
		source.Reload()
		supply("replaced", true)
		time.Sleep(time.Hour)
		supply("renewed", false)

		require.NoError(t, client.Close())
		require.True(t, c.users.hangUp(<-c.hangUp))
		require.Equal(t, "renewed", get())
		time.Sleep(gracePeriod)
		c.users.expire()
		require.Nil(t, c.users.requesters.Get("id"))
	})
}

func TestUserGetsTheBucketsMessage(t *testing.T) {
	server := s3test.Start(map[string]s3test.Bucket{"bucket": &s3test.Memory{}})
	defer server.Close()
	server.SetFaults(s3test.Faults{Failure: s3test.Echo})
	access, err := cloud.Resolve(server.BucketURL("bucket"))
	require.NoError(t, err)
	req := localcache.Request{Store: &localcache.Store{Scheme: "s3", Query: "anonymous=true", Settings: access.Settings}}
	driver, err := storeOf(req, access.Credentials).Open("bucket")
	require.NoError(t, err)
	_, err = driver.Stat(t.Context(), "key")
	require.ErrorContains(t, err, s3test.EchoReason)
	require.NoError(t, driver.Close())
}
