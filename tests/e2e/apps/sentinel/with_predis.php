<?php
// Predis as a Sentinel client; see test_sentinel_clients.py.
require getenv('PREDIS_AUTOLOAD');

$parameters = ['scheme' => 'tls', 'password' => getenv('PASSWORD'), 'timeout' => 60];
$seeds = [['host' => 'localhost', 'port' => getenv('PORT')] + $parameters];
$options = ['replication' => 'sentinel', 'service' => 'mymaster', 'parameters' => $parameters];

// A client reads from a replica until its first write.
$primary = new Predis\Client($seeds, $options);
$replica = new Predis\Client($seeds, $options);

while ($line = fgets(STDIN)) {
    try {
        $primary->set('predis', trim($line));
        echo $replica->get('predis'), "\n";
    } catch (Predis\PredisException $error) {
        echo 'error ', json_encode($error->getMessage()), "\n";
    }
}
