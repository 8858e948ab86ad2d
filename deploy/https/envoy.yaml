# Envoy listeners that serve all routes over HTTPS, and redirect HTTP. Guide: docs/how-to/route-envoy.md.
#
#   envoy -c sites.json --config-yaml "$(cat envoy.yaml)"
#
# Apart from TLS, the first listener has the settings of a listener from `kvctl route xds --envoy-listener`.
static_resources:
  listeners:
    - name: https
      address: {socket_address: {address: 0.0.0.0, port_value: 443}}
      filter_chains:
        - transport_socket:
            name: envoy.transport_sockets.tls
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
              common_tls_context:
                alpn_protocols: [h2, http/1.1]
                tls_certificates:
                  - certificate_chain: {filename: /etc/ssl/sites.pem}
                    private_key: {filename: /etc/ssl/private/sites.key}
          filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: https
                rds:
                  route_config_name: routes@kvstore
                  config_source: {ads: {}, resource_api_version: V3}
                # Clients can forge the forwarding headers, so they are replaced or removed.
                use_remote_address: true
                skip_xff_append: true
                early_header_mutation_extensions:
                  - name: forwarding
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
                      mutations:
                        - remove: X-Forwarded-For
                        - remove: X-Forwarded-Host
                        - remove: Forwarded
                        - remove: X-Forwarded-Port
                        - remove: X-Forwarded-Prefix
                        - remove: X-Forwarded-Protocol
                        - remove: X-Forwarded-Scheme
                        - remove: X-Forwarded-Ssl
                        - remove: X-Real-IP
                        - append: {header: {key: X-Forwarded-For, value: "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"}}
                        - append: {header: {key: X-Forwarded-Host, value: "%REQ(:AUTHORITY)%"}}
                # If the instance closes the connection, respond with 502 instead of 503.
                local_reply_config:
                  mappers: [{filter: {response_flag_filter: {flags: [UC]}}, status_code: 502}]
                upgrade_configs: [{upgrade_type: websocket}]
                http_protocol_options:
                  # Without these two, other upgrade offers get 403, and unknown methods get 400.
                  ignore_http_11_upgrade: [{safe_regex: {regex: "[^Ww].*"}}]
                  allow_custom_methods: true
                  accept_http_10: true
                  default_host_for_http_10: unknown.invalid
                http_filters: &router
                  - name: envoy.filters.http.router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}

    - name: redirect
      address: {socket_address: {address: 0.0.0.0, port_value: 80}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: redirect
                use_remote_address: true
                route_config:
                  virtual_hosts:
                    - name: redirect
                      domains: ["*"]
                      routes:
                        - match: {prefix: /}
                          redirect: {https_redirect: true, response_code: PERMANENT_REDIRECT}
                http_protocol_options:
                  ignore_http_11_upgrade: [{safe_regex: {regex: ".*"}}]
                  allow_custom_methods: true
                http_filters: *router
