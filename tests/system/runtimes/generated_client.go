// Calls an agent through the generated client, and prints what it has decoded. The argument is the HTTP socket.
package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"

	shoal "github.com/GIT_USER_ID/GIT_REPO_ID" // the generator's default name
)

func must[T any](answer T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return answer
}

func main() {
	dial := func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", os.Args[1]) }
	config := shoal.NewConfiguration()
	config.Scheme, config.Host = "http", "localhost"
	config.HTTPClient = &http.Client{Transport: &http.Transport{DialContext: dial}}
	api, ctx := shoal.NewAPIClient(config).DefaultAPI, context.Background()

	node := must(api.Find(ctx).FindRequest(shoal.FindRequest{Gpus: 1}).Execute()).Nodes[0]
	fmt.Println(node.Name, node.Generation, *node.Labels["gpu_nvidia"])
	fmt.Println(len(must(api.FindByQuery(ctx).Gpus(1).GpuMemory("8GiB").Execute()).Nodes))
	for _, id := range []string{"go", "refused"} {
		reserved := must(api.Reserve(ctx).ReserveRequest(shoal.ReserveRequest{ClaimId: id, Gpus: 1}).Execute())
		fmt.Println(reserved.Verdict, len(reserved.Claims))
	}
	fmt.Println(must(api.Claim(ctx).ClaimRequest(shoal.ClaimRequest{ClaimId: "refused", Gpus: 1}).Execute()).Granted)
	fmt.Println(must(api.Renew(ctx).RenewRequest(shoal.RenewRequest{ClaimId: "go"}).Execute()).Gpus)
	fmt.Println(must(api.Release(ctx).ReleaseRequest(shoal.ReleaseRequest{ClaimId: "go"}).Execute()).Released)
	fmt.Println(must(api.Workers(ctx).WorkersRequest(shoal.WorkersRequest{}).Execute()).Workers[0].Handle)
	fmt.Println(must(api.Healthz(ctx).Execute()) != "", must(api.Metrics(ctx).Execute())[:1])
}
