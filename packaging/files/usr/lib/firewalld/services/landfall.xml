<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Landfall</short>
  <description>Control and replication traffic between Landfall hosts.</description>
  <port protocol="udp" port="7443-7444"/>
</service>
