// rueidis as a Sentinel client; see test_sentinel_clients.py.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"

	"github.com/redis/rueidis"
)

func main() {
	password := os.Getenv("PASSWORD")
	config := &tls.Config{}
	sentinel := rueidis.SentinelOption{MasterSet: "mymaster", Password: password, TLSConfig: config}
	client, err := rueidis.NewClient(rueidis.ClientOption{
		InitAddress:    []string{"localhost:" + os.Getenv("PORT")},
		Password:       password,
		TLSConfig:      config,
		Sentinel:       sentinel,
		SendToReplicas: func(command rueidis.Completed) bool { return command.IsReadOnly() },
	})
	if err != nil {
		log.Fatal(err)
	}

	ctx := context.Background()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		set := client.B().Set().Key("rueidis").Value(lines.Text()).Build()
		value, err := client.Do(ctx, set).ToString()
		if err == nil {
			value, err = client.Do(ctx, client.B().Get().Key("rueidis").Build()).ToString()
		}

		if err != nil && !rueidis.IsRedisNil(err) {
			value = fmt.Sprintf("error %q", err)
		}
		fmt.Println(value)
	}
}
