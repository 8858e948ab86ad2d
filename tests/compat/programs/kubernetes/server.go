package testing

import (
	"testing"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/integration"
)

// EtcdTestServer is what the tests of Kubernetes' watch cache start.
type EtcdTestServer struct {
	*integration.ClusterV3
	V3Client *clientv3.Client
}

func NewUnsecuredEtcd3TestClientServer(t *testing.T) (*EtcdTestServer, error) {
	cluster := integration.NewClusterV3(t, &integration.ClusterConfig{Size: 1})
	return &EtcdTestServer{cluster, cluster.RandClient()}, nil
}
