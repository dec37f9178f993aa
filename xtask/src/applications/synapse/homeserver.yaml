server_name: localhost
signing_key_path: signing.key
media_store_path: media
listeners: []

# Nothing leaves the machine.
report_stats: false
trusted_key_servers: []
federation_domain_whitelist: []
federation_sender_instances: []

database:
  name: psycopg2
  # It wants the locale C; the servers' C.UTF-8 sorts alike.
  allow_unsafe_locale: true
  # Connections are renewed, so the instance finds back to its node.
  txn_limit: 200
  # The hosts come from the environment.
  args: {cp_min: 2, cp_max: 4}

enable_registration: true
enable_registration_without_verification: true
bcrypt_rounds: 4
rc_message: &unlimited {per_second: 1000, burst_count: 1000}
rc_registration: *unlimited
rc_room_creation: *unlimited
rc_joins: {local: *unlimited}
rc_joins_per_room: *unlimited
